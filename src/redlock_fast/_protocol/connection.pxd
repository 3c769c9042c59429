# One connection to a server. See connection.pyx and the files that it includes.

from cpython.object cimport PyObject
from libc.stdint cimport int64_t, uint32_t, uint64_t

from redlock_fast._protocol.commands cimport SCRIPTS, Meaning
from redlock_fast._protocol.dial cimport Dial, Locator, View
from redlock_fast._protocol.handshake cimport Handshake
from redlock_fast._protocol.renewal_handle cimport Lease
from redlock_fast._protocol.round cimport Round
from redlock_fast._protocol.stats cimport NodeStats
from redlock_fast._protocol.timeouts cimport Timeouts
from redlock_fast._protocol.tls_stream cimport TlsStream
from redlock_fast._protocol.wire cimport Buf, Replies, Reply

cdef enum State:        # `FOLLOWS` lists the transitions
    ENDED = 0           # its socket is to be closed
    CONNECTING = 1      # looking up the address, or connecting the socket
    HANDSHAKE = 2       # TLS, AUTH, SELECT and INFO are under way
    READY = 3           # takes commands

cdef enum:
    MAX_IN_FLIGHT = 4096        # commands; beyond this no SET is queued (rule 6 of docs/design.md)
    MAX_UNSENT = 1024 * 1024    # bytes; beyond this no SET is queued
    COUNT_BITS = 32             # see `Pipeline.queued`

cdef enum Status:
    NOTHING = 0         # the reply was to a handshake step or a native renewal
    SERVED = 1          # a usable reply, which the round has counted
    REFUSED = 2         # an error reply, which `Replies` describes
    RESENT = 3          # the command was queued again
    INVALID = 4         # the command cannot have this reply
    KILLED = 5          # CLIENT KILL has closed the oldest orphan
    SPARED = 6          # CLIENT KILL has not closed it
    UNSURE = 7          # a proxy has given up on a native renewal; `drop_renewal` is to follow

cdef struct Result:     # of one reply, for one item
    Status status
    Reply reply
    int members         # the items of the combined command that it replies to; else 0
    int position        # how many of those were handled
    int item            # of the round
    int resends         # see `Ticket`

cdef struct Ticket:     # commands in flight: of a round, a native renewal, or a handshake step
    PyObject* round     # owned, or NULL
    Lease* lease        # owned, or NULL
    int64_t until_ns    # the deadline that a native renewal gives
    int item            # the first item, the step, or the ttl of a native renewal
    int k               # commands
    int done            # replies handled
    int resends         # after NOSCRIPT or a redirect
    int members         # first ticket of a combined command: the items of all its tickets; else 0
    bint was_missing    # sent again because a combined command did not find the key

cdef struct Tickets:    # a ring buffer, oldest first
    Ticket* slots
    uint32_t mask
    uint64_t head
    uint64_t tail

cdef struct Group:      # the last command that more items could join; see coalescing.pxi
    int script          # of its combined form; 0: there is no such command
    uint64_t first      # its tickets
    uint64_t last
    int64_t line        # `Pipeline.replied` after its reply
    size_t from_end     # bytes from its start to the end of `out`; if `out` is shorter, it was sent
    size_t sizes[5]     # of its sections
    Buf words           # scratch space

cdef class Pipeline:
    cdef int index                      # of the master
    cdef Replies replies
    cdef int64_t batch_step_ns          # a batch gets this long again after each reply
    cdef bint uses_quarantine
    cdef Buf out                        # bytes to send, in order
    cdef Tickets tickets
    # Counted from the number of the node's earlier connections << COUNT_BITS, so that a thread that
    # waits for a reply on an earlier connection finds its count reached.
    cdef int64_t queued
    cdef int64_t replied
    cdef int64_t folded                 # items in flight that share the command of another
    cdef int64_t deletes                # in flight
    cdef int64_t renewals               # native renewals in flight
    cdef int64_t quiet_ns               # since when no complete reply has come
    cdef bint served                    # a command has had a usable reply
    cdef int64_t text_sent[SCRIPTS]     # by script: `queued` when its text went out; -1: not yet
    cdef int64_t renewed_ns             # when the last native renewal was queued
    cdef int renewed_by                 # its script
    cdef Group group
    cdef readonly bint combines         # releases and extensions may be combined
    cdef bint has_combined              # a combined command has worked
    cdef int notify_mode                # a NotifyMode: how releases notify waiters here
    cdef bint refuses_publish           # the last PUBLISH was refused

    cdef int queue(self, Round round, int item, int count, Buf* commands, int64_t now) except -1
    cdef int queue_step(self, int step, tuple words) except -1
    cdef bint queue_renewal(self, Lease* lease, int64_t ttl_ms, int64_t now) noexcept nogil
    cdef void forget_script(self, int script) noexcept
    cdef Status handle_reply(
        self, Round round, Reply reply, int64_t now, bint resend, bint fragment, Result* result
    ) except? NOTHING
    cdef Status handle_renewal_reply(self, Reply reply) except? NOTHING
    cdef void drop_renewal(self) noexcept
    cdef bint is_overtaken(self, Round round, int item) except -1
    cdef list take_in_flight(self)
    cdef inline void _note_queued(self, Round round, int item, int count, int64_t line) noexcept
    cdef inline int _append(self, Round round, int item, int count, Buf* commands) except -1
    cdef int _append_own(self, Round round, int item, int count, bint full) except -1
    cdef inline Meaning* _meaning(self, Round round, int item, Reply reply) except? NULL
    cdef void _learn_notify_mode(self, int refusals, bint had_subscriber) noexcept
    cdef bint _may_resend(self, Round round, Result* result, bint fragment) except -1
    cdef int _resend(self, Round round, int item, int resends) except -1

cdef class Connection:
    cdef readonly int index             # of the master
    cdef readonly object options        # MasterOptions
    cdef readonly tuple endpoint        # see `Locator`
    cdef Timeouts timeouts
    cdef readonly int state             # a State
    cdef int last_state                 # the State before
    cdef readonly str outcome           # why it has ENDED, as a word
    cdef readonly str cause             # why it has ENDED, as a text
    # bytes
    cdef readonly Pipeline pipeline
    cdef readonly TlsStream stream      # None without TLS, or once the socket has its session
    cdef Buf part                       # an unfinished line
    cdef bint listening                 # a subscriber reads `part` itself
    cdef int lines                      # whole lines given to the parser, and not handled yet
    cdef public size_t unsent           # bytes that the reactor has taken, and not sent
    cdef public bint blocked            # the socket takes no more
    # latency
    cdef NodeStats counts               # the node's
    cdef readonly bint suspect          # a reply is overdue
    cdef int probes                     # since then, and since its last spare connection
    cdef int64_t silence_ns             # how long a waiting round lets this silence last; 0: any
    cdef int64_t spare_ns               # when this silence calls for a spare connection or a probe
    cdef bint changed                   # see `take_change`
    cdef readonly int64_t slow_ns       # a reply is overdue after this much silence
    cdef int64_t took_ns                # the last round trip
    cdef int64_t trip_ns                # the quickest step of connecting, which is the network's
    cdef bint late                      # no caller waited for that reply
    # connecting
    cdef readonly Dial dial             # None once it is READY
    cdef readonly bint try_next         # made for the next address of its dial, and not opened yet
    cdef readonly object address        # (family, sockaddr), once it is known
    cdef public str local               # our address, as the server sees it
    cdef bint tls_opened                # the TLS handshake has succeeded
    cdef readonly Handshake handshake
    cdef View view
    cdef Py_hash_t login                # hash of the last AUTH
    cdef int64_t login_due_ns           # when to ask the credential provider again

    cdef int end(self, str outcome, str cause) except -1
    cpdef object next_address(self, Locator locator, int64_t now)
    cpdef int connected(self, int64_t now) except -1
    cdef int ready(self, int64_t now) except -1
    cdef bint take_change(self) noexcept
    cdef bint dials_again(self, int64_t now) except -1
    cdef int combine(self, Round round, int item, int count, Buf* commands, int64_t now) except -1
    cdef int queue_redirected(
        self, Round round, int item, int hops, bint asking, int64_t now
    ) except -1
    cdef void renew(self, Lease* lease, int64_t ttl_ms, int64_t now) noexcept nogil
    cdef int log_in(self, str username, password, int64_t due_ns, int64_t now) except -1
    cdef int kill(self, int64_t client_id, str address) except -1
    cdef int subscribe(self, bytes channel, int64_t now) except -1
    cdef int encrypt(self) except -1
    cdef int check_stream(self) except -1
    cdef int feed(self, const char* p, size_t n, int64_t now) except -1
    cdef Round next_result(self, bint served_too, int64_t now, Result* result)
    cdef int check_timeouts(self, int64_t now) except -1
    cdef int64_t limit_ns(self) noexcept
    cdef str delay_cause(self)
    cdef str stage(self)
    cdef str scheme_hint(self)
    cdef int _become(self, int state) except -1
    cdef int _decrypt(self, bytes records, int64_t now) except -1
    cdef inline int _feed_plain(self, const char* p, size_t n, int64_t now) except -1
    cdef inline int _add_lines(self, const char* p, size_t n) except -1
    cdef int _feed_part(self, const char* p, size_t n, int64_t now) except -1
    cdef inline int _finish_reading(self, int64_t now) except -1
    cdef inline int _note_heard(self, int64_t now) noexcept
    cdef int _continue_handshake(self) except -1
    cdef int _pending_step(self) noexcept
    cdef Status _handle_step_reply(self, Reply reply) except? NOTHING
    cdef void _time_step(self, int64_t now) noexcept
    cdef void _note_progress(self, int64_t now) noexcept


cdef inline Ticket* ticket_at(Tickets* tickets, uint64_t at) noexcept nogil:
    return &tickets.slots[at & tickets.mask]


cdef inline Ticket* oldest(Pipeline pipeline) noexcept:
    """The ticket whose reply is next. The pipeline must not be empty."""
    return ticket_at(&pipeline.tickets, pipeline.tickets.head)


cdef inline int enqueue(
    Connection connection, Round round, int item, int count, Buf* commands, int64_t now
) except -1:
    """Queue `count` items from `item`, combined if possible. `commands` has their bytes."""
    if round.combined and connection.pipeline.combines:
        return connection.combine(round, item, count, commands, now)
    return connection.pipeline.queue(round, item, count, commands, now)


cdef inline int64_t replies_due(Connection connection) noexcept:
    return connection.pipeline.queued - connection.pipeline.replied


cdef inline int64_t replies_of(Connection connection) noexcept:
    """How many replies this connection has handled."""
    return connection.pipeline.replied & ((<int64_t> 1 << COUNT_BITS) - 1)


cdef inline int64_t load_of(Connection connection) noexcept:
    """The items in flight that count against `MAX_IN_FLIGHT`."""
    return replies_due(connection) + connection.pipeline.folded - connection.pipeline.renewals


cdef inline bint is_silent(Connection connection, int64_t now) noexcept:
    """Is a reply overdue?"""
    return replies_due(connection) != 0 and (
        connection.suspect or now - connection.pipeline.quiet_ns >= connection.slow_ns
    )


cdef inline Buf* wire_out(Connection connection) noexcept nogil:
    """The bytes for the socket: with a stream, the records that `encrypt` has made."""
    return &connection.pipeline.out if connection.stream is None else &connection.stream.out
