"""The engine: bytes and times in, commands and verdicts out. No system call, no clock."""
