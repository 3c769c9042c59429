"""One connection to a master, from the attempt to connect to its end: commands out, replies in.

Given commands to queue, bytes that came and what happened to its socket, a `Connection` fills `out`
with bytes to send, in order, and tells rounds the answers to their commands. What the master has to
know of a reply is what `book` returns; `state` says what has become of the connection. ENDED means
that its socket is to be closed, and that what is in flight has failed, which the master tells the
rounds. It is never reset: the master makes a new one.

Every command stays in flight until its reply was booked, so a reply can only be taken for the
answer to its own command, also when the thread or task that asked has stopped waiting for it.

Never: system calls, clocks, Python code of the user. All under the client's lock.
"""

from collections import namedtuple

cimport cython
from cpython.object cimport PyObject
from cpython.ref cimport Py_DECREF, Py_INCREF
from libc.stdint cimport int64_t, uint32_t
from libc.stdlib cimport free, realloc
from libc.string cimport memmove, memset

from redlock_fast._protocol.commands cimport NO_SCRIPT, SCRIPTS, YES, Meaning, meaning_of
from redlock_fast._protocol.dial cimport Dial
from redlock_fast._protocol.lease cimport drop_lease, put_renewal
from redlock_fast._protocol.round cimport Round
from redlock_fast._protocol.tls_stream cimport TlsStream
from redlock_fast._protocol.wire cimport (
    ERROR,
    INTEGER,
    ODD,
    OK,
    Buf,
    Replies,
    Reply,
    buf_free,
    buf_put,
    odd_start,
    odd_text,
    put_command,
)

from redlock_fast._protocol import scripts

cdef extern from "string.h":
    void* memrchr(const void* s, int c, size_t n) noexcept nogil

cdef enum:
    MAX_PART = 64 * 1024        # bytes of an unfinished line, and of the answer to INFO
    INFO_HEAD = 8               # bytes of "$65536\r\n"
    MAX_AGAIN = 3               # a command is sent again after NOSCRIPT at most so often
    TEXT = 100                  # answer of a step, beside those of `Reply`
    QUARANTINE_PART = 3         # of STEPS
    KILL_PART = 4               # ... before which the greeting is over

# -- the tables ------------------------------------------------------------------------------------

# What each state may be followed by.
FOLLOWS = {
    CONNECTING: (GREETING, ENDED),
    GREETING: (READY, ENDED),
    READY: (ENDED,),
    ENDED: (),
}

# The server works, but not now; nothing needs to be changed, and the command may be repeated.
PASSING = frozenset((
    "LOADING", "BUSY", "TRYAGAIN", "MASTERDOWN", "CLUSTERDOWN", "QUARANTINED",
))
# The settings, or the server's, have to be changed.
CONFIG = frozenset(("NOAUTH", "WRONGPASS", "DENIED", "NOPERM"))


def _auth(Connection connection):
    # (Not `reveal()`: signal handlers run in Python functions; this is under the client's lock.)
    cdef Dial dial = connection.dial
    cdef bytes password = b"" if dial.password is None else dial.password._value
    if dial.username:
        return b"AUTH", dial.username.encode(), password
    return (b"AUTH", password) if password else None


def _select(Connection connection):
    db = connection.options.db
    return (b"SELECT", b"%d" % db) if db else None


def _set_name(Connection connection):
    name = connection.options.client_name
    return (b"CLIENT", b"SETNAME", name.encode()) if name else None


def _info(Connection connection):
    # Where there is a quarantine, also what it says of memory.
    return (b"INFO",) if connection.guarded else (b"INFO", b"server")


def _quarantine(Connection connection):
    """Begin a quarantine if the server's run is a new one."""
    if not connection.guarded:
        return None
    return (
        b"EVAL", scripts.GREET.text, b"3",
        scripts.RUN_KEY, scripts.QUARANTINE_KEY, scripts.COUNT_KEY,
        connection.run_id.encode(), *connection.quarantine,
    )


# part:     the steps of one part are sent together, when all those before have been answered. So
#           nothing goes out before AUTH was answered; and INFO is alone, as its answer is the only
#           one that is not a line.
# words:    makes the command; None: it is not needed.
# answer:   the only one that is accepted, but for errors. TEXT: a bulk string, see `_take_info`.
# optional: the server may refuse it. Any other refusal ends the connection; so does, at any step,
#           an error that says that the server does not work now, or that settings must be changed.
Step = namedtuple("Step", ("name", "part", "words", "answer", "optional"))

STEPS = (
    Step("AUTH", 0, _auth, OK, False),
    Step("SELECT", 1, _select, OK, False),
    Step("CLIENT SETNAME", 1, _set_name, OK, True),
    # The proof of life: any answer of a server that works proves it, an error too.
    Step("CLIENT ID", 1, lambda connection: (b"CLIENT", b"ID"), INTEGER, True),
    # The server's run id. With the connection's id it tells connections and servers apart.
    Step("INFO", 2, _info, TEXT, True),
    # Begins a quarantine if the server's run is a new one, where clients want that.
    Step("EVAL", QUARANTINE_PART, _quarantine, INTEGER, False),
    # No greeting: it is the first command of a connection whose predecessor left SETs unanswered.
    Step("CLIENT KILL", KILL_PART, None, INTEGER, True),
)
cdef enum:
    CLIENT_ID = 3   # indexes of STEPS
    INFO = 4
    QUARANTINE = 5
    KILL = 6


@cython.final
cdef class Connection:
    """One connection to a master.

    Args:
        index: place of the master in the configuration.
        options: `options.MasterOptions`.
        replies: the fleet's parser, shared by all connections.
        dial: the attempt to connect that this connection is part of.
        life: how many connections the master had before. Commands are counted on from there, so
            that a thread that waits for an answer of a former connection sees that it is over.
        master_timeout_ns: the time that each reply to a batch has.
        quarantine: see `Fleet`.
    """

    def __cinit__(self, int index, options, Replies replies, Dial dial, int64_t life,
                  int64_t master_timeout_ns, tuple quarantine):
        cdef int i
        self.index = index
        self.options = options
        self.replies = replies
        self.dial = dial
        self.master_timeout_ns = master_timeout_ns
        self.quarantine = quarantine
        self.guarded = quarantine is not None
        self.state = CONNECTING
        self.asked = self.answered = life << LIFE
        self.run_id = self.local = self.outcome = self.cause = ""
        for i in range(<int> SCRIPTS):
            self.text_sent[i] = -1

    def __dealloc__(self):
        while self.head != self.tail:
            self.drop_oldest()
        free(self.ring)
        buf_free(&self.out)
        buf_free(&self.part)

    @property
    def in_flight(self):
        """Commands that were not answered yet."""
        return self.asked - self.answered

    cdef int _become(self, int state) except -1:
        if state not in FOLLOWS[self.state]:
            raise AssertionError(f"a connection went from state {self.state} to {state}")
        self.last_state = self.state
        self.state = state
        return 0

    cdef int end(self, str outcome, str cause) except -1:
        """It is of no use any more. The first reason counts."""
        if self.state == ENDED:
            return NOTHING
        self._become(ENDED)
        self.outcome = outcome
        self.cause = cause
        self.stream = None
        self.out.n = 0
        return NOTHING

    # -- commands ----------------------------------------------------------------------------------

    @cython.linetrace(False)
    cdef Ticket* _new_ticket(self) noexcept nogil:
        """The next ticket, blank; NULL: there is no memory."""
        cdef uint32_t size = 64, i
        cdef uint32_t old
        cdef Ticket* ring
        cdef Ticket* t
        if self.ring == NULL or self.tail - self.head > self.mask:
            old = 0 if self.ring == NULL else self.mask + 1
            if old:
                size = old * 2
            ring = <Ticket*> realloc(self.ring, size * sizeof(Ticket))
            if ring == NULL:
                return NULL
            self.ring = ring
            self.mask = size - 1
            if old:
                # Every live ticket moves to its place under the wider mask; walking down from the
                # tail, none is overwritten before it was moved.
                for i in range(old):
                    ring[(self.tail - 1 - i) & self.mask] = ring[(self.tail - 1 - i) & (old - 1)]
        t = &self.ring[self.tail & self.mask]
        memset(t, 0, sizeof(Ticket))
        self.tail += 1
        return t

    cdef int _push(self, PyObject* round, int item, int k, int again) except -1:
        cdef Ticket* t = self._new_ticket()
        if t == NULL:
            raise MemoryError("no memory for a ticket")
        t.round = round
        t.item = item
        t.k = k
        t.again = again
        if round != NULL:
            Py_INCREF(<object> round)
        return 0

    cdef void drop_oldest(self):
        cdef Ticket* t = &self.ring[self.head & self.mask]
        cdef PyObject* round = t.round
        self.head += 1
        if t.lease != NULL:
            drop_lease(t.lease)
        if round != NULL:
            Py_DECREF(<object> round)

    cdef int queue(self, Round round, int item, int count, Buf* commands, int64_t now) except -1:
        """Queue the commands of `count` items from `item`, whose bytes are in `commands`."""
        cdef Buf own = Buf(NULL, 0, 0)
        cdef int j
        if round.script != NO_SCRIPT and self.text_sent[round.script] < 0:
            # The first use of a script on a connection brings its text along: asking by hash first
            # could let later commands overtake what has to be asked again after NOSCRIPT.
            self.text_sent[round.script] = self.asked
            try:
                for j in range(item, item + count):
                    round.put(&own, j, j == item)
                self._append(round, item, count, &own)
            finally:
                buf_free(&own)
        else:
            self._append(round, item, count, commands)
        if round.must_arrive:
            self.deletes_in_flight += count
        if self.asked == self.answered:
            self.quiet_ns = now
        self.asked += count
        # (Pending deletes are sent in pieces, of a round that counts as queued as a whole.)
        round.parts[self.index].queued = max(round.parts[self.index].queued, item + count)
        round.parts[self.index].in_flight += count
        round.parts[self.index].end = self.asked
        return 0

    cdef int _append(self, Round round, int item, int count, Buf* commands) except -1:
        self._push(<PyObject*> round, item, count, 0)
        if buf_put(&self.out, commands.p, commands.n) != 0:
            self.tail -= 1
            Py_DECREF(round)
            raise MemoryError("no memory for a command")
        return 0

    @cython.linetrace(False)
    cdef bint renew(self, Lease* lease, int64_t ttl_ms, int64_t now) noexcept nogil:
        """Queue a renewal for which no round waits. False: not here, or not now."""
        cdef Ticket* t
        cdef int script = lease.row.guarded if self.guarded else lease.row.script
        cdef int64_t sent = self.text_sent[script]
        # Python may be away, and not read NOSCRIPT: the second one in a row brings the text along.
        cdef bint full = sent < 0 or self.renewing > 0 and sent < self.answered
        # (A suspect master may have answered since Python went away.)
        cdef int64_t most = MAX_IN_FLIGHT if self.suspect else MAX_RENEWING
        # (TLS needs the interpreter.)
        if self.state != READY or self.stream is not None or self.renewing >= most:
            return False
        t = self._new_ticket()
        if t == NULL:
            return False
        if not put_renewal(&self.out, lease, ttl_ms, script, full):
            self.tail -= 1
            return False
        if full:
            self.text_sent[script] = self.asked
        t.lease = lease
        t.until_ns = lease.last_ns
        lease.refs += 1
        if self.asked == self.answered:
            self.quiet_ns = now
        self.asked += 1
        self.renewing += 1
        return True

    # -- the greeting ------------------------------------------------------------------------------

    cpdef int connected(self, int64_t now) except -1:
        """The socket is connected: begin with TLS, or greet."""
        if self.state != CONNECTING:
            return 0        # it was given up meanwhile
        self._become(GREETING)
        self.quiet_ns = now
        if self.options.tls is None:
            return self._greet(0)
        self.stream = TlsStream(self.options.tls, self.dial.host)
        return 0

    cdef int _greet(self, int part) except -1:
        """Send the next steps that are needed, from this part on; if none is, it is `greeted`."""
        cdef int number
        if part == QUARANTINE_PART and self.guarded and not self.run_id:
            return self.end("CONFIG", "INFO does not tell the server's run: quarantine needs it")
        while part < KILL_PART and self.head == self.tail:
            for number, step in enumerate(STEPS):
                if step.part == part:
                    words = step.words(self)
                    if words is not None:
                        self._ask(number, words)
            part += 1
        self.greeted = self.head == self.tail
        return 0

    cdef int _ask(self, int step, tuple words) except -1:
        put_command(&self.out, words)
        self._push(NULL, step, 1, 0)
        self.asked += 1
        return 0

    cdef int _step_answered(self, Reply reply) except -1:
        cdef int number = self.ring[self.head & self.mask].item
        cdef str kind = self.replies.kind
        step = STEPS[number]
        self.head += 1
        self.answered += 1
        if reply == ERROR:
            if kind in PASSING or kind == "MAXCLIENTS":
                return self.end(kind, self.replies.text)
            if not step.optional or kind in CONFIG and kind != "NOPERM":
                return self.end("CONFIG", self.replies.text)
        elif reply != step.answer:
            return self.end("PROTO", f"unexpected answer to {step.name}")
        elif number == CLIENT_ID:
            self.client_id = self.replies.integer
        elif number == QUARANTINE:
            self.uncounted = self.replies.integer == 2
        if number == KILL:
            return KILLED if reply == INTEGER else SPARED
        if self.head == self.tail:
            self._greet(step.part + 1)
        return NOTHING

    cdef int _take_info(self) except -1:
        """Take the answer to INFO, the one bulk string that is expected, as soon as it is whole."""
        cdef size_t n = self.part.n
        cdef bytes head = self.part.p[:min(n, <size_t> INFO_HEAD)]
        cdef bytes digits = head[1:].partition(b"\r\n")[0]
        cdef size_t start = len(digits) + 3
        cdef size_t size = MAX_PART + 1
        cdef size_t end
        if n < <size_t> INFO_HEAD and b"\n" not in head:
            return 0
        if digits.isdigit():
            size = int(digits)
        end = start + size
        if size > MAX_PART or n > end + 2 or n == end + 2 and self.part.p[end:n] != b"\r\n":
            return self.end("PROTO", "an answer to INFO that is malformed or too long")
        if n < end + 2:
            return 0
        said = dict([
            line.partition(b":")[::2] for line in self.part.p[start:end].split(b"\r\n")
        ])
        self.run_id = said.get(b"run_id", b"").decode("ascii", "replace")
        evicts = (
            said.get(b"maxmemory", b"0") != b"0"
            and said.get(b"maxmemory_policy", b"noeviction") != b"noeviction"
        )
        self.part.n = 0
        self.head += 1
        self.answered += 1
        if self.guarded and evicts:
            return self.end("CONFIG", "the server may evict keys: set maxmemory-policy noeviction")
        return self._greet(STEPS[INFO].part + 1)

    cdef int ready(self, int64_t now) except -1:
        """The greeting is over, and the master has seen it."""
        self._become(READY)
        self.quiet_ns = now
        self.greeted = False
        self.changed = True
        self.dial = None        # and with it the password: the next connection asks for its own
        return 0

    cdef int kill(self, int64_t client_id, str address) except -1:
        """Have a connection closed that was left over."""
        return self._ask(KILL, (
            b"CLIENT", b"KILL", b"ID", b"%d" % client_id, b"ADDR", address.encode(),
        ))

    def take(self):
        """Take away the bytes to be sent (for tests, which are the reactor)."""
        cdef Buf* out
        cdef bytes data
        if self.stream is not None:
            self.encrypt()
        out = wire_out(self)
        data = out.p[:out.n] if out.n else b""
        out.n = 0
        return data

    # -- TLS ---------------------------------------------------------------------------------------
    # Here the GIL is given up: the reactor lets one thread in at a time, and the connection may
    # have ended when it is back.

    cdef int encrypt(self) except -1:
        """Put what is queued into records. Raises what signal handlers do."""
        cdef TlsStream stream = self.stream
        cdef bytes data
        try:
            if stream.due:
                stream.shake()
            while self.state != ENDED and stream.open and self.out.n:
                data = self.out.p[:self.out.n]
                self.out.n = 0
                stream.write(data)
        except BaseException:
            self.end("closed", "interrupted in the middle of TLS")
            raise
        return self.check_stream()

    cdef int decrypt(self, bytes records, int64_t now) except -1:
        """Take out of records what the server said, and feed it. Raises as `encrypt` does."""
        cdef TlsStream stream = self.stream
        cdef bint was_open = stream.open
        try:
            stream.read(records)
        except BaseException:
            self.end("closed", "interrupted in the middle of TLS")
            raise
        if self.state != ENDED and not was_open:
            self.quiet_ns = now
            if stream.open:
                self._greet(0)
        if stream.plain.n:
            self.feed(stream.plain.p, stream.plain.n)
            stream.plain.n = 0
        return 0

    cdef int check_stream(self) except -1:
        """What came before the end of TLS was dealt with; now the end."""
        if self.stream is not None and self.stream.trouble is not None:
            self.end(self.stream.trouble[0], self.stream.trouble[1])
        return 0

    # -- replies -----------------------------------------------------------------------------------

    cdef int feed(self, const char* p, size_t n) except -1:
        """Bytes that came, cut anywhere: whole lines go to the parser, to be booked after."""
        cdef const char* nl
        cdef size_t whole
        cdef bint joined = self.part.n > 0
        if self.state < GREETING or n == 0:
            return 0
        if self.listening:
            if buf_put(&self.part, p, n) != 0:
                raise MemoryError("no memory for a message")
            return 0
        if joined:
            if buf_put(&self.part, p, n) != 0:
                raise MemoryError("no memory for a reply")
            p = self.part.p
            n = self.part.n
        if self.state == GREETING and p[0] == c'$' and self._awaits_info():
            if not joined and buf_put(&self.part, p, n) != 0:
                raise MemoryError("no memory for a reply")
            return self._take_info()
        nl = <const char*> memrchr(p, c'\n', n)
        whole = 0 if nl == NULL else nl + 1 - p
        if n - whole > MAX_PART:
            return self.end("PROTO", "a line longer than 64 KiB")
        if whole == 0 and self.asked == self.answered:
            return self.end("PROTO", "a reply to no command")
        if whole < n and odd_start(p + whole, n - whole):
            # Not worth waiting for the end of this line; a TLS alert, say, has none.
            return self.end("PROTO", odd_text(p + whole, n - whole))
        if whole:
            self.lines = self.replies.add(p, whole)
            if self.lines < 0:
                self.lines = 0
                return self.end("PROTO", self.replies.text)
        if joined:
            # What is left, if anything, is the tail of the buffer itself.
            memmove(self.part.p, p + whole, n - whole)
            self.part.n = n - whole
        elif whole < n and buf_put(&self.part, p + whole, n - whole) != 0:
            raise MemoryError("no memory for a reply")
        return 0

    cdef bint _awaits_info(self) noexcept:
        cdef Ticket* t = &self.ring[self.head & self.mask]
        return self.head != self.tail and t.round == NULL and t.item == INFO

    cdef int book(self, Reply reply, int64_t now) except -1:
        """Take one reply for the answer to the oldest command.

        Returns what the master has to know of it, a `Booked`.
        """
        cdef Ticket* t
        cdef Round round
        cdef int item, again, i = self.index
        cdef Meaning* meaning = NULL
        if reply == ODD:
            return self.end("PROTO", self.replies.text)
        t = &self.ring[self.head & self.mask]
        if t.lease != NULL:
            return self._renewal_answered(reply)
        if t.round == NULL:
            return self._step_answered(reply)
        round = <Round> t.round
        if reply != ERROR:
            if reply == INTEGER and self.replies.integer > 0 and round.counts is not None:
                meaning = round.counted(i, t.item + t.done, self.replies.integer)
            else:
                meaning = meaning_of(round.row, reply, self.replies.integer)
            if meaning == NULL:
                # The command stays in flight: it fails with the others.
                return self.end("PROTO", "an answer of the wrong type")
        item = t.item + t.done
        again = t.again
        self.answered += 1
        t.done += 1
        round.parts[i].in_flight -= 1
        if round.must_arrive:
            self.deletes_in_flight -= 1
        if t.done == t.k:
            self.drop_oldest()
        self.took_ns = now - round.start_ns
        self.alone = round.k == 1
        self.late = round.ended
        if round.k > 1 and not round.ended and now + self.master_timeout_ns > round.limit_ns:
            # A batch's time runs from its last complete reply.
            round.limit_ns = min(now + self.master_timeout_ns, round.until_ns)
        if reply == ERROR:
            # (What has begun to come is no answer to what is sent only now.)
            if (
                self.replies.kind == "NOSCRIPT" and round.script != NO_SCRIPT and again < MAX_AGAIN
                and not (self.part.n and self.asked == self.answered)
                # (What sets a key must not follow its own deletion.)
                and (not round.creates or round.ends != NULL and not round.ended)
            ):
                return self._send_again(round, item, again + 1)
            if self.replies.kind == "NOSCRIPT":
                self.text_sent[round.script] = -1   # the next one brings it along
            self.refused = round
            self.refused_item = item
            return REFUSED
        if round.must_arrive:
            round.gone[item] += 1
        self.served = True
        self.served_set = round.creates and not round.row.advisory
        if not round.closed >> i & 1:
            round.say(i, meaning.outcome)
            round.vote(i, item, meaning.vote, now)
        return SERVED

    cdef int _renewal_answered(self, Reply reply) except -1:
        """The oldest command is a renewal by the standby."""
        cdef Ticket* t = &self.ring[self.head & self.mask]
        cdef Meaning* meaning
        if reply != ERROR:
            meaning = meaning_of(t.lease.row, reply, self.replies.integer)
            if meaning == NULL:
                return self.end("PROTO", "an answer of the wrong type")
            t.lease.until_ns[self.index] = t.until_ns if meaning.vote == YES else 0
        elif self.replies.kind == "NOSCRIPT":
            # The next one brings it along.
            self.text_sent[t.lease.row.script] = self.text_sent[t.lease.row.guarded] = -1
        self.answered += 1
        self.renewing -= 1
        self.drop_oldest()
        return NOTHING

    cdef int _send_again(self, Round round, int item, int again) except -1:
        """The server does not know the script of the command that was answered last.

        The text goes out once; what was in flight meanwhile is sent again by hash behind it.
        """
        cdef Buf b = Buf(NULL, 0, 0)
        cdef bint full = self.text_sent[round.script] < self.answered
        if full:
            self.text_sent[round.script] = self.asked
        try:
            round.put(&b, item, full)
            if buf_put(&self.out, b.p, b.n) != 0:
                raise MemoryError("no memory for a command")
        finally:
            buf_free(&b)
        self._push(<PyObject*> round, item, 1, again)
        self.asked += 1
        round.parts[self.index].in_flight += 1
        round.parts[self.index].end = self.asked
        if round.must_arrive:
            self.deletes_in_flight += 1
        return NOTHING

    cdef int heard(self, int64_t now) except -1:
        """All replies that had come were booked; `now` is when they were read."""
        self.quiet_ns = now
        if self.suspect:
            self.suspect = False
            self.changed = True
        if self.part.n and self.asked == self.answered:
            self.end("PROTO", "a reply to no command")
        return 0

    # -- time --------------------------------------------------------------------------------------

    cdef int64_t limit_ns(self) noexcept:
        """CONNECTING, GREETING: when what goes on now has to be over."""
        return self.dial.address_limit_ns if self.state == CONNECTING else self.dial.limit_ns

    cdef str waits_for(self):
        """CONNECTING, GREETING: what takes its time."""
        if self.state == CONNECTING:
            if self.dial.addresses is not None:
                return "connect"
            return "look-up" if self.options.credential_provider is None else "credential provider"
        return "handshake" if self.stream is None or self.stream.open else "TLS handshake"
