"""Owns the sockets, and passes their bytes and the time to the engine."""
