# This file makes setup.py compile the module, which has no C types.
