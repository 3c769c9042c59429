"""What masters tell of released locks: while callers wait, one more connection to each master.

Given lines of callers (see `waiting`), subscribes to the channels of their names, and calls
`line.hear(master, now)` when a lock was released there, and when a subscription has begun: it may
have been released just before. `look` does all that there is to do, and returns at once; it is time
for that when `fd` is readable. Any thread may call anything here.

A message that is lost is not missed: the first in each line asks the masters now and then.

Never: a vote, a lock, a wait but for `wait`.
"""

import select

cimport cython
from libc.stdint cimport int64_t

from redlock_fast._protocol.connection cimport READY, Connection
from redlock_fast._protocol.fleet cimport Fleet
from redlock_fast._protocol.master cimport Master
from redlock_fast._io.reactor cimport Reactor
from redlock_fast._platform.clock cimport clock_ns
from redlock_fast._protocol.wire cimport put_command

import hiredis

from redlock_fast._protocol import scripts

# Another thread has the lock for a moment only, or until a fork is over.
cdef int64_t LOCK_NS = 1_000_000_000


@cython.final
cdef class Subscriber:
    """What one client hears.

    Args: as of `fleet.Fleet`.
    """

    def __cinit__(self, masters, int64_t master_timeout_ns, int64_t connect_timeout_ns, jitter):
        self.fleet = Fleet(masters, master_timeout_ns, connect_timeout_ns, jitter)
        self.fleet.connected = True
        self.reactor = Reactor(self.fleet)
        self.reactor.open(True)
        self.lines = {}
        self.unsaid = []
        self.told = [None] * self.fleet.n
        self.parsers = [None] * self.fleet.n

    @property
    def fd(self):
        """Readable when it is time to `look`; -1: closed."""
        return self.reactor.poller.fd

    def listen(self, line):
        """Have a line told of releases, until `ignore`."""
        channel = line.key + scripts.CHANNEL
        self.lines[channel] = line
        self.unsaid.append((b"SUBSCRIBE", channel))
        self.quiet_ns = 0
        self.look()

    def ignore(self, line):
        """Tell this line nothing more."""
        channel = line.key + scripts.CHANNEL
        if self.lines.pop(channel, None) is not None:
            self.unsaid.append((b"UNSUBSCRIBE", channel))
            if not self.lines:
                self.quiet_ns = clock_ns()
            self.look()

    cpdef look(self):
        """Read, tell, subscribe, see to the connections."""
        if self.reactor.lock.is_mine() or not self.reactor.lock.take(LOCK_NS):
            return      # the thread that has it looks, or the next one
        try:
            if self.reactor.poller.fd < 0:
                return
            self.reactor.turn(True)
            self.fleet.events.clear()       # the client's own connections tell of the same
            self._tell()
            self.fleet.dirty = True
            self.reactor.post()
        finally:
            self.reactor.lock.give()
        self.reactor.push()
        self.reactor.poller.alarm(self.reactor.due_ns)

    cdef int _tell(self) except -1:
        """Tell masters of new channels, and lines of what has come."""
        cdef Connection connection
        cdef int64_t now = clock_ns()
        cdef int i
        for i in range(self.fleet.n):
            connection = (<Master> self.fleet.at[i]).connection
            if connection is None or connection.state != READY:
                continue
            if connection is not self.told[i]:
                self.told[i] = connection
                self.parsers[i] = hiredis.Reader()
                connection.listening = True
                if self.lines:
                    put_command(&connection.out, (b"SUBSCRIBE", *self.lines))
                continue
            if connection.part.n:
                self._hear(i, connection, now)
            for words in self.unsaid:
                put_command(&connection.out, words)
        self.unsaid.clear()
        return 0

    cdef int _hear(self, int i, Connection connection, int64_t now) except -1:
        """Bytes have come from a master."""
        parser = self.parsers[i]
        parser.feed(connection.part.p[:connection.part.n])
        connection.part.n = 0
        try:
            said = parser.gets()
            while said is not False:
                # (An error: subscribing is not permitted, and the line goes without.)
                if type(said) is list and len(said) == 3 and said[0] != b"unsubscribe":
                    line = self.lines.get(said[1])
                    if line is not None:
                        line.hear(i, now)
                said = parser.gets()
        except hiredis.ProtocolError:
            connection.end("PROTO", "malformed message")
        return 0

    def wait(self, double seconds):
        """Wait until it is time to look, and do so."""
        cdef int fd = self.reactor.poller.fd
        if fd >= 0:
            poll = select.poll()
            poll.register(fd, select.POLLIN)
            poll.poll(seconds * 1000)
            self.look()

    def wake(self):
        """End a `wait`."""
        self.reactor.alert_all()

    def close(self):
        """Disconnect."""
        if self.reactor.lock.is_mine() or not self.reactor.lock.take(LOCK_NS):
            return
        try:
            self.reactor.closing = True
            self.reactor.post()
        finally:
            self.reactor.lock.give()

    def leave_behind(self):
        """In a forked child: close what it has inherited."""
        self.reactor.leave_behind()
