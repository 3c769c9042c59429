"""`python -m redlock_fast.compat check`: what the drop-ins would change in a program."""
