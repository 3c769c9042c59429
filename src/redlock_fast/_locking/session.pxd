cimport cython
from libc.stdint cimport int64_t, uint32_t

from redlock_fast._locking.call cimport Call
from redlock_fast._locking.renewal.expiry cimport Expiry, KeyRepair, new_expiry
from redlock_fast._locking.fencing cimport Fencing
from redlock_fast._locking.hold cimport Hold, LockView, new_hold
from redlock_fast._locking.plan cimport Driver, Wait
from redlock_fast._locking.recorder cimport Recorder
from redlock_fast._locking.request cimport Request, Settings
from redlock_fast._locking.renewal.partial cimport PartialGrants
from redlock_fast._locking.renewal.schedule cimport Schedule
from redlock_fast._locking.waiting.wait_queue cimport QueueEntry, WaitQueues
from redlock_fast._protocol.engine cimport Engine
from redlock_fast._protocol.round cimport Round, new_round, single_round
from redlock_fast._protocol.rules cimport is_quorum, ns_of
from redlock_fast._protocol.topology cimport Master

# Imported constants, as C values.
cdef int64_t BY_RETRIES, FOREVER, NATIVE_RENEW_SHARE, NS_PER_MS
cdef uint32_t ALL_MASTERS
cdef int EXTEND, YES, NO, NO_QUORUM
cdef object TRYING, HELD, RELEASED, LOST
# Finalizers need these after the interpreter has cleared the module.
cdef object ABANDONED, is_finalizing


@cython.final
cdef class Session:
    cdef object __weakref__
    cdef readonly Engine engine
    cdef readonly Settings settings
    cdef readonly Driver driver
    cdef readonly WaitQueues queues
    cdef readonly Schedule schedule
    cdef readonly PartialGrants partial_grants
    cdef readonly Recorder recorder
    cdef readonly Fencing fencing
    cdef readonly dict warned, owners
    cdef public bint closed
    cdef public int64_t outage_ns
    cdef public object wall_us
    cdef public bytes owner

    cpdef Call call(
        self, int64_t wait_ns=*, bint counts_retries=*, int64_t since_ns=*, Settings settings=*
    )
    cpdef inline Settings settings_of(self, Request request)
    cpdef Hold first_attempt(self, Request request, object name, bytes key)

    @cython.locals(command=int)
    cpdef Hold attempt(self, Request request, object name, bytes key)
    cpdef bytes labelled(self, bytes token)
    cpdef list values(self, Py_ssize_t count)
    cpdef prepare(self, Round round, Request request)

    @cython.locals(wait_ns=int64_t, may_retry=bint)
    cpdef bint judge_first(self, Hold hold, int64_t now) except -1
    cpdef bint judge(self, Hold hold, int64_t now, int64_t since_ns) except -1

    @cython.locals(deadline=int64_t)
    cpdef bint grant(self, Hold hold, int64_t now) except -1
    cpdef abandon(self, Hold hold)

    @cython.locals(hold=Hold)
    cpdef abandon_all(self, object holds)
    cdef bint _abandon(self, Hold hold) except -1
    cpdef bytes expose(self, Hold hold)

    @cython.locals(now=int64_t)
    cpdef int64_t refresh_deadline(self, Hold hold) except -1
    cpdef bint expire_if_due(self, Hold hold, int64_t now) except -1

    @cython.locals(now=int64_t, limit=int64_t)
    cpdef watch(self, Hold hold, LockView holder, bint renew, int64_t max_hold_ns)
    cpdef unwatch(self, Hold hold)
    cpdef add_watcher(self, Hold hold, Wait wait)
    cpdef remove_watcher(self, Hold hold, Wait wait)
    cpdef bint is_unanswered(self, Hold hold) except -1
    cdef uint32_t _may_shorten(self, Hold hold, Expiry expiry) except? 0xFFFFFFFF

    @cython.locals(doubted=uint32_t, lost_ms=int64_t)
    cdef int64_t _guaranteed_until_ns(
        self, Hold hold, Expiry expiry, Round round, int item, int64_t now
    ) except? -1

    cpdef bint grant_adopted(self, Hold hold, int64_t now) except -1

    @cython.locals(in_doubt=uint32_t, witnesses=uint32_t)
    cdef int64_t _renewed_until_ns(self, Hold hold, Expiry expiry) except? -1
    cdef _apply_renewals(self, Hold hold, Expiry expiry)
    cdef _read_renewals(self, Hold hold)
    cdef inline _stop_watching(self, Hold hold)
    cpdef Expiry expiry_of(self, Hold hold)
    cpdef int64_t begin_extension(
        self, Hold hold, int64_t ttl_ms, bint manual, int64_t now
    ) except -1

    @cython.locals(missing=uint32_t, until=int64_t)
    cpdef int64_t extended(self, Hold hold, Round round, int item, int64_t now) except -1
    cpdef Round begin_repair(self, Hold hold, uint32_t missing, int64_t now)

    @cython.locals(repair=KeyRepair)
    cpdef end_repair(self, Hold hold, Round round, uint32_t unreached)
    cpdef inline cancel_repair(self, Hold hold)
    cdef _set_terms(self, Hold hold, Expiry expiry, int64_t ttl_ms, int64_t limit_ns, int64_t now)

    @cython.locals(due_ns=int64_t)
    cdef _postpone(self, Hold hold, Expiry expiry, int64_t now)

    @cython.locals(entry=QueueEntry, age_ns=int64_t)
    cpdef bint hand_over(self, Hold hold, int64_t now) except -1

    @cython.locals(now=int64_t, command=int)
    cpdef Round release(self, Hold hold)
    cpdef releasing(self, Hold hold, Round round, int item, int64_t now)
    cpdef bint released(self, Hold hold, Round round, int64_t now, bint confirmed) except -1

    @cython.locals(hold=Hold)
    cpdef lose_all(self, object holds, str reason, bint delete=*)
    cpdef detach(self, Hold hold)
    cpdef detached(self, Hold hold, str reason)
    cpdef dropped(self, Hold hold)
    cdef _end(self, Hold hold, object state)
    cdef _report(self, Hold hold, object reference)
    cpdef int64_t due_ns(self) except? -1


cpdef int64_t began_ns(Hold hold) noexcept
cpdef int64_t longest_ms(Hold hold) noexcept


@cython.locals(fallback=uint32_t, native=uint32_t, usable=uint32_t, bit=uint32_t, master=Master)
cdef bint _is_late_on_fallback(Session session, Hold hold, Expiry expiry, int64_t now) except -1
