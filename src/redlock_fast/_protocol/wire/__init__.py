"""The bytes of commands and replies, and what each reply means."""
