"""What both facades share: argument checks, and the base classes of client, lock and block."""
