# How a server is found and connected to. See dial.pyx for the contract.

from libc.stdint cimport int64_t

from redlock_fast._protocol.timeouts cimport Timeouts

cdef enum:
    # How long a view lasts, from the start of the lookup in which a majority of Sentinels named the
    # same primary and epoch. With a quarantine, a set without a view gets only deletes, and a new
    # primary's quarantine is longer by this time. Two majorities share a Sentinel, so no view of
    # the old primary begins after that quarantine has begun.
    VIEW_MS = 3000

cdef class LookupRequest:
    cdef readonly object options
    cdef readonly bint address
    cdef readonly bint login
    cdef readonly bint majority
    cdef readonly bint is_repeat
    cdef readonly bint is_disputed
    cdef readonly bint reads_notices
    cdef readonly tuple endpoint
    cdef readonly str hostname
    cdef readonly frozenset members
    cdef readonly tuple healthy
    cdef readonly tuple others
    cdef readonly int64_t timeout_ns
    cdef readonly object expected   # a LookupResult, or None
    cdef readonly tuple primary
    cdef readonly int64_t turn

cdef class LookupResult:
    cdef public bint done
    cdef public tuple places
    cdef public tuple endpoint
    cdef public tuple tls_names
    cdef public bint minority
    cdef public str username
    cdef public object password     # a Secret, or None
    cdef public int64_t login_lasts_ns
    cdef public int64_t epoch
    cdef public tuple slots
    cdef public frozenset members
    cdef public dict hostnames
    cdef public tuple notices
    cdef public str outcome
    cdef public str cause
    cdef public str reason

cdef class View:
    cdef tuple endpoint         # the (host, port) under which the Sentinels name this primary
    cdef int64_t epoch          # the Sentinels' configuration epoch for this primary
    cdef int64_t until_ns       # after this, the connection takes only deletes; see `VIEW_MS`
    cdef int64_t asked_ns       # when the lookup under way began; 0: there is none
    cdef tuple trouble          # (cause, reason) if the last lookup has failed; else None
    cdef LookupResult agreed    # the last lookup, if a majority confirmed this server; or None
    cdef bint leaving           # lookups now give another server, so the connection must close

cdef class Dial:
    cdef readonly int64_t limit_ns          # when the connection has to be ready
    cdef readonly int64_t address_limit_ns  # when the present address has to be connected
    cdef int64_t tcp_ns         # the longest wait for the TCP connect to one address
    cdef int64_t step_ns        # the timeout of each handshake step, with `Timeouts.per_step`
    cdef int prolonged          # how often its handshake was given more time
    cdef bint started           # an address has been tried
    cdef bint is_probe          # this dial is a probe, which only tests whether the server runs
    cdef bint checks_kill       # the handshake finds out whether the server refuses CLIENT KILL
    cdef list addresses         # the addresses left to try; None until the lookup is done
    cdef str username
    cdef object password        # a Secret, or None
    cdef int64_t login_due_ns   # when to ask the credential provider again
    cdef str host               # the host name to verify with TLS; None: the configured one
    cdef list other_hosts       # the names to try if the certificate does not match `host`
    cdef View view
    cdef tuple primary          # the (epoch, endpoint) that Sentinels have named
    cdef set avoided            # commands to skip, as the peer closes on them; None: no close yet

    cdef object next_address(self, int64_t now)
    cdef int try_other_name(self, object address, int64_t limit_ns) except -1

cdef class Locator:
    cdef object options         # MasterOptions
    cdef Timeouts timeouts
    cdef bint has_name          # the master is a single server, given by host name
    cdef bint needs_view        # the master is a Sentinel set, and the client has a quarantine
    cdef readonly tuple endpoint    # (host, port) of a Cluster's node; else None
    cdef str hostname           # the host name that the Cluster announces for this node, or None
    cdef str label              # the prefix that names a discovered server in error messages
    cdef str tls_name           # the name that the server's certificate last matched, or None
    cdef readonly LookupResult lookup     # a dial's lookup, until its result is used; or None
    cdef LookupResult repeat    # a second lookup, started if DNS is slow; or None
    cdef int64_t lookup_ns      # when `lookup` began
    cdef tuple primary          # the last connection's (epoch, endpoint); only one dial may use it
    cdef object last_good       # the address of the last connection that became ready
    cdef object last_failed     # the last address that failed or was silent

    cdef Dial new_dial(self, int64_t now)
    cdef LookupRequest request(self, bint address, bint login)
    cpdef bint needs_lookup(self, Dial dial) noexcept
    cpdef int set_lookup(self, LookupResult result, int64_t now) except -1
    cdef int64_t repeat_ns(self) noexcept
    cdef LookupResult result(self)
    cdef LookupResult complete(self, Dial dial)
    cdef int note_success(self, object address, Dial dial) except -1
    cdef int note_failure(self, object address) except -1
    cdef list _ordered(self, tuple addresses)


cdef inline bint may_move(options) except -1:
    """Is this master found by a lookup, whose result can change?"""
    return bool(options.seeds) or options.host is not None
