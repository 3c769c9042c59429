"""One command to all masters: its votes, its time limits and the rules for its verdict."""
