"""The command line: its `commands`, and what they use to read input and to ask the servers."""
