"""One primary of a Cluster.

It connects, backs off and keeps pending deletes as any `Node` does. But it shares its vote with the
other nodes, so its failures count only for the items that it was given; and it returns redirected
commands to its `Cluster`.
"""


@cython.final
@cython.no_gc
cdef class Parked:
    """A Cluster command that waits for a connection. Its round counts it as in flight."""

    cdef Round round
    cdef int item
    cdef int hops           # redirects so far
    cdef tuple target       # the endpoint of a redirect that was not followed yet, or None
    cdef bint asking        # the last redirect was ASK
    cdef int64_t since_ns


cdef Parked park(Round round, int master, int item, int64_t now):
    cdef Parked command = Parked.__new__(Parked)
    command.round = round
    command.item = item
    command.since_ns = now
    round.parts[master].in_flight += 1
    return command


cdef tuple _target_of(str redirect, str own_host):
    """The endpoint in "MOVED 7 host:port" or "ASK ...", or None. An empty host is the sender's."""
    host, colon, port = redirect.rpartition(" ")[2].rpartition(":")
    if not colon or host == "?" or not port.isdecimal() or not 0 < int(port[:6]) < 65536:
        return None
    return host or own_host, int(port[:6])


@cython.final
cdef class ClusterNode(Node):
    """One primary of a Cluster. Redirected commands are appended to `redirected`."""

    cdef object parked          # deque of `Parked` commands that wait for this node's connection
    cdef list redirected
    cdef frozenset members      # the node IDs of its Cluster
    cdef int64_t named_ns       # when a redirect last pointed to this node
    cdef int64_t strays_until   # `Pipeline.queued` when `note_strays` was last called

    def __cinit__(self, index, options, shared, endpoint, list redirected, frozenset members):
        self.parked = deque()
        self.redirected = redirected
        self.members = members

    cdef bint has_room(self, Round round, int64_t now) noexcept:
        """May one more command of this round be queued now?"""
        return (
            takes(self, round, now) and load_of(self.connection) < MAX_IN_FLIGHT
            and self.connection.unsent + self.connection.pipeline.out.n < MAX_UNSENT
        )

    cdef int note_strays(self, int64_t now) except -1:
        """Record that the commands queued so far may be for slots that another node now serves."""
        if self.connection is not None:
            self.strays_until = self.connection.pipeline.queued
        return self.orphans.doubt_all(now)

    cdef bint has_strays(self) noexcept:
        """May a command for a moved slot be in flight? A later one could then overtake it."""
        return self.connection is not None and self.connection.pipeline.replied < self.strays_until

    cdef int accept(self, Connection connection, int64_t now) except -1:
        """Use a connection only if it leads to this Cluster: addresses of dead nodes are reused."""
        if is_same_cluster(connection.handshake.members, self.members, True):
            return Node.accept(self, connection, now)
        return connection.end(UNRESOLVED, "the server at this address is not in the Cluster")

    cdef int handle_replies(self, Connection connection, int64_t now) except -1:
        cdef bint had_strays = self.has_strays()
        cdef int64_t queued = connection.pipeline.queued
        Node.handle_replies(self, connection, now)
        if had_strays and connection.pipeline.queued != queued:
            self.note_strays(now)       # NOSCRIPT may have resent a command for a moved slot
        return 0

    cdef int handle_error(
        self, Connection connection, Round round, int item, int resends, int64_t now
    ) except -1:
        cdef str kind = self.shared.replies.kind
        cdef Parked command
        if kind != "MOVED" and kind != "ASK":
            return Node.handle_error(self, connection, round, item, resends, now)
        self.counts.count_error(kind)
        command = park(round, self.index, item, now)
        command.hops = resends + 1
        command.target = _target_of(self.shared.replies.redirect, self.locator.endpoint[0])
        command.asking = kind == "ASK" and command.target is not None
        self.redirected.append(command)
        connection.pipeline.forget_script(round.script)     # a redirected EVAL loads no script
        return 0

    cdef int fail_in_flight(self, Connection connection, int64_t now) except -1:
        Node.fail_in_flight(self, connection, now)
        return self.orphans.doubt_all(now) if connection.pipeline.replied < self.strays_until else 0

    cdef int fail_items(self, Round round, int first, int count) except -1:
        cdef int item
        for item in range(first, first + count):
            round.drop(self.index, item)
        return 0

    cdef int skip_rest(self, Round round) except -1:
        return 0        # the other items may belong to other nodes
