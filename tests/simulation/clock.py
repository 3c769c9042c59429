"""Each client and each master has its own clock, as wrong as the drift factor allows."""

from support.world import MS

DRIFT_FACTOR = 0.01
PPM = 4500  # the largest error of one clock: two of them stay just below the drift factor


class Clock:
    """A clock that is wrong by a constant, and by a rate. Times are in ns."""

    def __init__(self, random):
        self.offset = random.randrange(10**5, 10**6) * MS
        self.ppm = random.randint(-PPM, PPM)

    def read(self, now):
        """What it shows at the true time `now`."""
        return self.offset + now + now * self.ppm // 10**6

    def when(self, shown):
        """The true time at which it shows this."""
        return -((self.offset - shown) * 10**6 // (10**6 + self.ppm))
