# Compiled without C types; see resolver.py.
