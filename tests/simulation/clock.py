"""A clock for each client and master, which drifts as much as the drift factor allows."""

from support.world import MS

DRIFT_FACTOR = 0.01
# One clock's maximum rate error, in parts per million. Two clocks differ by at most 0.9%, just
# below `DRIFT_FACTOR`.
PPM = 4500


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
