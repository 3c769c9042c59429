"""A clock for each client and master, which drifts as much as the drift factor allows."""

from support.world import MS

DRIFT_FACTOR = 0.01
PPM = 4500  # one clock's maximum rate error; two clocks together stay just below the drift factor


class Clock:
    """A clock with a random offset and a random rate error. Times are in ns."""

    def __init__(self, random):
        self.offset = random.randrange(10**5, 10**6) * MS
        self.ppm = random.randint(-PPM, PPM)

    def read(self, now):
        """Return the clock's reading at the true time `now`."""
        return self.offset + now + now * self.ppm // 10**6

    def when(self, shown):
        """Return the true time at which the clock reads `shown`."""
        return -((self.offset - shown) * 10**6 // (10**6 + self.ppm))
