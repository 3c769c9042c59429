# retry.py needs no C types; with this file, tests see that it is compiled.
