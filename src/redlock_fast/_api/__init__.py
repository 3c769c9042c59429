"""Code shared by both facades: argument checks, and base classes of client, lock and block."""
