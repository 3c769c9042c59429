"""The engine, which encodes commands and counts replies. It does no I/O and reads no clock."""
