from redlock_fast._protocol.fleet import Fleet

class Waiters:
    fleet: Fleet
    tick_ns: int
    keep_gil: bool
