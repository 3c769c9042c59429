# The table of commands. See commands.pyx for the contract.

from libc.stdint cimport int64_t

from redlock_fast._protocol.wire.wire cimport INTEGER, NIL, OK, Buf, Reply

cdef enum CommandId:
    ACQUIRE = 1     # SET NX PX
    EXTEND = 2      # compare and PEXPIRE
    RELEASE = 3     # compare and DEL; also undoes failed attempts
    OWNED = 4       # does the key hold our token?
    LOCKED = 5      # does the key hold anything?
    RAISE = 6       # raise the fence counter to a minimum, if the key holds our token
    SEED = 7        # set the fence counter, if the server has none
    COUNTER = 8     # read the fence counter; replies its value plus 1
    NUMBER = 9      # get the number for a new entry of the wait queue
    JOIN = 10       # add or refresh an entry of the wait queue
    LEAVE = 11      # remove an entry from the wait queue
    SHARE = 12      # ACQUIRE for a read lock; the next three are its EXTEND, OWNED and RELEASE
    SHARE_EXTEND = 13
    SHARE_LOOK = 14
    SHARE_RELEASE = 15
    RETOKEN = 16    # replace our token by another one
    ADOPT = 17      # EXTEND for a new holder
    HOLDER = 18     # who holds the key?
    SIGNAL = 19     # wake a waiting caller of python-redis-lock
    RENEW = 20      # EXTEND that never shortens a key
    FINGERPRINT = 21    # a hash of the key's token
    PEEK = 22       # LOCKED for many keys, as a hint: it may report a held key as missing
    ANNOUNCE = 23   # notify waiters if other code has deleted the key
    COMMAND_IDS     # the highest ID plus 1

cdef enum Vote:
    FAIL = 0        # no usable reply
    YES = 1         # the lock was granted, or the key holds our token
    NO = 2          # the lock is taken, or the key does not hold our token

cdef enum Outcome:
    NOTHING = 0     # no reply so far
    GRANTED = 1
    TAKEN = 2
    OURS = 3
    FOREIGN = 4
    MISSING = 5
    UNASKED = 6
    TROUBLE = 7     # a failure, whose cause is in `Round.troubles`
    WANTED = 8      # the key held our token, and other clients wait for the lock

cdef enum:
    ANSWERS = 6     # the number of distinct replies: +OK, nil, 2, 1, 0, -1
    NO_SCRIPT = 0   # in place of a script's number: the command is SET
    SCRIPTS = 48    # scripts have numbers below this

cdef struct Meaning:    # what a reply means; an invalid reply has the outcome NOTHING
    Vote vote
    Outcome outcome

cdef struct Row:        # the C form of a `Command`; see commands.pyx for the fields
    int script
    int guarded
    int fenced
    int combined
    int guarded_combined
    bint creates
    int undone_by
    bint must_arrive
    bint numeric
    bint counter
    bint textual
    bint advisory
    bint sets_expiry    # the command creates or extends a key
    bint notifies       # the command is a release that notifies waiters (`notify.lua`)
    Meaning answers[ANSWERS]

cdef Row* row_of(int kind) except NULL
cdef Buf* call_of(int script, bint full) noexcept nogil
cdef Buf* load_command(int script) noexcept nogil


cdef inline Meaning* meaning_of(Row* row, Reply reply, int64_t value) noexcept:
    """Return the vote and outcome of a non-error reply; NULL if it is invalid for the command."""
    cdef int column
    cdef Meaning* meaning
    if reply == INTEGER and -1 <= value <= 2:
        column = 4 - value
    elif reply == OK or reply == NIL:
        column = reply == NIL
    else:
        return NULL
    meaning = &row.answers[column]
    return meaning if meaning.outcome != NOTHING else NULL
