# One connection to a server. See connection.pyx and the files that it includes.

from cpython.object cimport PyObject
from libc.stdint cimport int64_t, uint32_t, uint64_t

from redlock_fast._protocol.wire.commands cimport SCRIPTS, Meaning
from redlock_fast._protocol.connection.dial cimport Dial, Locator, View
from redlock_fast._protocol.connection.handshake cimport Handshake
from redlock_fast._protocol.connection.latency cimport Latency
from redlock_fast._protocol.round.renewal_handle cimport Lease
from redlock_fast._protocol.round.round cimport Round
from redlock_fast._protocol.stats cimport NodeStats
from redlock_fast._protocol.timeouts cimport Timeouts
from redlock_fast._protocol.connection.tls_stream cimport TlsStream
from redlock_fast._protocol.wire.wire cimport Buf, Replies, Reply

# Imported outcomes, which outlive the module's globals at exit.
cdef str CLOSED, CONNECTION_BUSY, PROTO, READONLY, REFUSED, TIMEOUT

cdef enum State:        # `FOLLOWS` in connection.pyx lists the allowed transitions
    ENDED = 0           # the reactor must close the socket
    CONNECTING = 1      # looking up the address, or connecting the socket
    HANDSHAKE = 2       # TLS, AUTH, SELECT and INFO are under way
    READY = 3           # takes commands

cdef enum Progress:     # how far a connection got, in ascending order
    NOT_DIALLED = 0
    DIALLED = 1
    CONNECTED = 2       # the socket has connected
    TLS_OPENED = 3
    GREETED = 4         # the handshake was complete

cdef enum:
    MAX_IN_FLIGHT = 4096        # commands; beyond this no SET is queued (rule 6 of docs/design.md)
    MAX_UNSENT = 1024 * 1024    # bytes; beyond this no SET is queued

cdef enum Status:
    NOTHING = 0         # the reply was to a handshake step or a native renewal
    SERVED = 1          # a usable reply, which the round has counted
    ERROR_REPLY = 2     # an error reply, which `Replies` describes
    RESENT = 3          # the command was queued again
    INVALID = 4         # the reply is not valid for its command
    KILLED = 5          # CLIENT KILL has closed the oldest orphan
    NOT_KILLED = 6      # CLIENT KILL has not confirmed that the oldest orphan is closed
    UNSURE = 7          # a proxy gave up on a native renewal; the node must call `drop_renewal`

cdef struct Result:     # the result of handling one reply for one item
    Status status
    Reply reply
    int members         # the number of items if the command was combined, else 0
    int position        # how many items of the combined command were handled
    int item            # the item's index in its round
    int resends         # how often the command was resent, after NOSCRIPT or a redirect

cdef struct Ticket:     # commands in flight: of a round, a native renewal, or a handshake step
    PyObject* round     # an owned reference, or NULL
    Lease* lease        # an owned reference for a native renewal, else NULL
    int64_t until_ns    # the lock's new deadline if this native renewal succeeds; 0: unchanged
    int item            # the round's first item, a handshake `StepId`, or a native renewal's ttl
    int k               # the number of items that the ticket covers
    int done            # replies handled
    int resends         # how often the command was resent, after NOSCRIPT or a redirect
    int members         # a combined command's total item count, in its first ticket; else 0
    bint was_missing    # sent again because a combined command did not find the key

cdef struct Tickets:    # a ring buffer, oldest first
    Ticket* slots
    uint32_t mask
    uint64_t head
    uint64_t tail

cdef struct Group:      # the last queued release or extension, which later ones may be merged into
    int script          # the number of the combined script; 0: no command can be merged into
    uint64_t first      # the position of the command's first ticket in the ring buffer
    uint64_t last
    int64_t line        # the value that `Pipeline.replied` has after this command's reply
    size_t from_end     # the command's offset from the end of `out`; above `out.n` once it was sent
    size_t sizes[5]     # the length of each section of the encoded command, in bytes
    Buf words           # scratch space

cdef class Framer:
    cdef Replies replies
    cdef Buf part       # the received start of an incomplete reply
    cdef int lines      # whole lines given to the parser, and not handled yet
    cdef bint reads_hashes      # the bulk replies to SCRIPT LOAD are accepted

    cdef inline str feed(self, const char* p, size_t n, int64_t due)
    cdef int keep(self, const char* p, size_t n) except -1
    cdef inline str _add_lines(self, const char* p, size_t n, int64_t due)
    cdef str _feed_hashes(self, const char* p, size_t n, int64_t due)
    cdef str _feed_part(self, const char* p, size_t n, int64_t due)

cdef class Pipeline:
    cdef int index                      # the master's index
    cdef Replies replies
    cdef int64_t batch_step_ns          # a batch's timeout, which restarts at each reply
    cdef bint uses_quarantine
    cdef Buf out                        # bytes to send, in order
    cdef Tickets tickets
    cdef int64_t first_count            # where the next two start; see `Node.next_count`
    cdef public int64_t queued          # the count of commands
    cdef public int64_t replied         # the count of replies
    cdef int64_t folded                 # items in flight in combined commands, beyond each first
    cdef int64_t deletes                # the number of deletes in flight
    cdef int64_t renewals               # native renewals in flight
    cdef int64_t quiet_ns               # when the wait for the next complete reply began
    cdef bint served                    # a command has had a usable reply
    cdef int64_t text_sent[SCRIPTS]     # per script: `queued` at its last EVAL; -1: not loaded
    cdef bint only_eval                 # the server refuses EVALSHA, so each command has its text
    cdef bint only_evalsha              # the server refuses EVAL, so SCRIPT LOAD sends the texts
    cdef bint in_failover               # set by a `FailoverWatch`: native renewals do not count
    cdef int64_t renewed_ns             # when the last native renewal was queued
    cdef int renewed_by                 # the script number of the last native renewal
    cdef Group group
    cdef readonly bint combines         # releases and extensions may be combined
    cdef bint has_combined              # a combined command has worked
    cdef int notify_mode                # when releases publish here, such as PUBLISH_NEVER
    cdef bint refuses_publish           # the last PUBLISH was refused

    cdef int queue(self, Round round, int item, int count, Buf* commands, int64_t now) except -1
    cdef int queue_step(self, int step, tuple words) except -1
    cdef bint queue_renewal(self, Lease* lease, int64_t ttl_ms, int64_t now) noexcept nogil
    cdef bint queue_load(self, int script) noexcept nogil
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
    cdef bint _send_text(self, int script) except -1
    cdef int _append_own(self, Round round, int item, int count, bint full) except -1
    cdef inline Meaning* _meaning(self, Round round, int item, Reply reply) except? NULL
    cdef void _learn_notify_mode(self, int refusals, bint had_subscriber) noexcept
    cdef bint _may_resend(self, Round round, Result* result, bint fragment) except -1
    cdef int _resend(self, Round round, int item, int resends) except -1

cdef class Connection:
    cdef readonly int index             # the master's index
    cdef readonly object options        # MasterOptions
    cdef readonly tuple endpoint        # (host, port) of a Cluster's node, else None
    cdef Timeouts timeouts
    cdef readonly int state             # a State
    cdef int last_state                 # the previous `State`
    cdef readonly str outcome           # why the connection ended, as one word such as "timeout"
    cdef readonly str cause             # why the connection ended, as a message
    cdef str reason                     # refines `outcome`, or None; see `_locking/causes.py`
    # input and output
    cdef readonly Pipeline pipeline
    cdef readonly TlsStream stream      # None without TLS, or once native TLS has taken over
    cdef Framer framer
    cdef bint listening                 # subscribed: input stays in `framer` for the subscriber
    cdef public size_t unsent           # bytes that the reactor has taken, and not sent
    cdef public bint blocked            # the socket's send buffer is full
    # latency
    cdef NodeStats counts               # the node's statistics
    cdef readonly bint suspect          # a reply is overdue
    cdef int probes                     # probes made since the last reply or spare connection
    cdef bint is_probe_answered         # the last of those has shown that the server is running
    cdef int64_t silence_ns             # silence before a spare, as a round needs; 0: the default
    cdef int64_t spare_ns               # when to open a spare or a probe if the silence lasts
    cdef bint changed                   # has newly become ready, or stopped being suspect
    cdef Latency latency
    # state for connecting
    cdef readonly Dial dial             # the attempt to connect; None once READY
    cdef readonly bint try_next         # retries a failed dial, and still needs its socket
    cdef readonly object address        # (family, sockaddr), once it is known
    cdef public str local               # our address, as the server sees it
    cdef bint tls_opened                # the TLS handshake has succeeded
    cdef readonly Handshake handshake
    cdef View view
    cdef Py_hash_t login                # hash of the last AUTH
    cdef int64_t login_due_ns           # when to ask the credential provider again

    cdef int end(self, str outcome, str cause, str reason=*) except -1
    cpdef object next_address(self, Locator locator, int64_t now)
    cpdef int connected(self, int64_t now) except -1
    cdef int ready(self, int64_t now) except -1
    cdef Progress progress(self) noexcept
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
    cdef inline int _finish_reading(self, int64_t now) except -1
    cdef inline int _note_reply(self, int64_t now) noexcept
    cdef int _continue_handshake(self) except -1
    cdef int _pending_step(self) noexcept
    cdef bint _is_long_reply(self, const char* p) noexcept
    cdef int _feed_long_reply(self, const char* p, size_t n, int64_t now) except -1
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
    return connection.pipeline.replied - connection.pipeline.first_count


cdef inline int64_t load_of(Connection connection) noexcept:
    """The items in flight that count against `MAX_IN_FLIGHT`."""
    return replies_due(connection) + connection.pipeline.folded - connection.pipeline.renewals


cdef inline bint is_silent(Connection connection, int64_t now) noexcept:
    """Is a reply overdue?"""
    return replies_due(connection) != 0 and (
        connection.suspect or now - connection.pipeline.quiet_ns >= connection.latency.slow_ns
    )


cdef inline Buf* wire_out(Connection connection) noexcept nogil:
    """Return the buffer to send: TLS records if there is a `TlsStream`, else plain commands."""
    return &connection.pipeline.out if connection.stream is None else &connection.stream.out
