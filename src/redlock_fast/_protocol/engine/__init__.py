"""Takes each round from its start to its end, and decides how long it waits for the masters."""
