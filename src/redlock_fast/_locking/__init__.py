"""The policy of the lock, without I/O: its state, and plans that say what it does next."""
