"""The locking policy, without I/O: the state of locks, and plans to acquire, extend and release."""
