"""How a server is found and connected to: lookups, and the addresses of one attempt to connect.

A node's `Locator` lasts as long as the node, and remembers what worked. It makes a `Dial` for each
attempt to connect. Each address of a dial gets a connection of its own. The credentials stay in
the dial, and are dropped with it.

This module does no I/O and reads no clock.
"""

import _socket

cimport cython

from redlock_fast._platform.clock cimport NEVER

# The result of a lookup that began this long ago is too old for a new dial.
cdef int64_t STALE_NS = 60_000_000_000
# The system's resolver repeats a lost query only after 5 s, which is longer than a call waits.
cdef int64_t REPEAT_NS = 1_000_000_000
cdef int64_t VIEW_NS = <int64_t> VIEW_MS * 1_000_000


cdef str _label_of(str role, tuple endpoint):
    """Return the message prefix for a discovered server. It omits host names (rule 13)."""
    host, port = endpoint
    try:
        _socket.inet_pton(_socket.AF_INET6 if ":" in host else _socket.AF_INET, host)
    except (OSError, ValueError):
        return f"the {role} with port {port}: "
    return f"{role} [{host}]:{port}: " if ":" in host else f"{role} {host}:{port}: "


@cython.final
cdef class LookupRequest:
    """A request to the resolver for a master's address, slot table or credentials.

    Attributes:
        options: the master's settings.
        address: look up the address; for a Cluster without `endpoint`, the slot table.
        login: call the credential provider.
        majority: a majority of its Sentinels has to agree on the primary and the epoch; or, for a
            Cluster, the seeds must confirm `members`.
        endpoint, hostname: the (host, port) of one node of a Cluster, and the name announced
            beside it; else None.
        members: the node IDs of the Cluster's last slot table.
        healthy, others: nodes to ask for the slot table, as (endpoint, name in its certificate).
        timeout_ns: how long Sentinels or nodes may take.
        expected: the result in use, if it is still trusted. Fewer seeds then suffice to confirm it.
        primary: the (epoch, endpoint) of the last connection, if this lookup is for a reconnect.
        is_repeat: the same lookup is still waiting for DNS.
        is_disputed: the only seed has named another primary, without a higher epoch. It may be a
            balancer, so the lookup needs a new connection, which can reach another Sentinel.
        reads_notices: ask no server, but read what the subscribed Sentinels have sent.
        turn: the lookup's sequence number, so that the seeds take turns to confirm `expected`.
    """


@cython.final
cdef class LookupResult:
    """The result of a `LookupRequest`, which the resolver fills in.

    Attributes:
        done: the lookup has finished, and the other attributes are final.
        places: (family, sockaddr) pairs to connect to, in the resolver's order.
        tls_names: the certificate of an announced server has to have one of these.
        endpoint, epoch: the primary that Sentinels name, and its configuration epoch.
        minority: at most half of the seeds have named this primary, or this new Cluster.
        slots: a Cluster's (first slot, last slot, endpoint), in order.
        members, hostnames: its node IDs, and the names that are announced beside endpoints.
        notices: for `reads_notices`, each `Notice` about this set, the oldest first.
        login_lasts_ns: the time until the credential provider is called again.
        username, password: the credentials for AUTH; both None without a credential provider.
        outcome, cause: why the lookup failed, as a word and a message; empty on success.
        reason: refines `outcome`, or None.
    """

    def __cinit__(self):
        self.places = self.slots = self.tls_names = self.notices = ()
        self.login_lasts_ns = 60_000_000_000
        self.outcome = self.cause = ""


@cython.final
cdef class View:
    """Tracks whether DNS or the Sentinels still name the server of one connection."""


@cython.final
cdef class Dial:
    """One attempt to connect, which has to end by `limit_ns`."""

    def __cinit__(self, int64_t now, int64_t connect_ns):
        self.limit_ns = self.address_limit_ns = now + connect_ns
        self.step_ns = connect_ns
        self.tcp_ns = NEVER
        self.view = View()
        self.view.until_ns = NEVER

    cdef object next_address(self, int64_t now):
        """The address to connect to now, as (family, sockaddr).

        The remaining addresses share the remaining time, so that a silent one cannot use it all.
        """
        cdef int64_t share_ns = (self.limit_ns - now) // len(self.addresses)
        self.address_limit_ns = now + min(share_ns, self.tcp_ns)
        self.started = True
        self.prolonged = 0
        return self.addresses.pop(0)

    cdef int try_other_name(self, object address, int64_t limit_ns) except -1:
        """Retry this address with the next TLS name, since its certificate did not match `host`."""
        self.host = self.other_hosts.pop(0)
        self.addresses.insert(0, address)
        self.limit_ns = limit_ns
        return 0


@cython.final
cdef class Locator:
    """Finds the address of a master's server or, with `endpoint`, of one node of a Cluster."""

    def __cinit__(self, options, Timeouts timeouts, bint uses_quarantine, tuple endpoint=None):
        self.options = options
        self.timeouts = timeouts
        self.needs_view = uses_quarantine and options.service is not None
        self.has_name = options.host is not None and not options.seeds
        self.endpoint = endpoint
        self.label = "" if endpoint is None else _label_of("node", endpoint)

    cdef Dial new_dial(self, int64_t now):
        """Begin an attempt to connect. Its addresses are None if it needs a lookup."""
        cdef object options = self.options
        cdef Dial dial = Dial(now, self.timeouts.connect_ns)
        cdef bint has_login = options.credential_provider is None
        if options.current_login is not None:
            dial.username, dial.password = options.current_login()
        elif has_login:
            dial.username, dial.password = options.username, options.password
        # With TLS, the lookup also checks whether the certificate files have changed.
        if has_login and options.host is None and not options.seeds and options.tls is None:
            dial.addresses = self._ordered(options.places)
        elif self.result() is not None:
            if now - self.lookup_ns > (VIEW_NS if options.service else STALE_NS):
                self.lookup = None
        return dial

    cdef LookupRequest request(self, bint address, bint login):
        """Build the resolver request for the server's address, its credentials, or both."""
        cdef LookupRequest request = LookupRequest()
        request.options = self.options
        request.address = address
        request.login = login and self.options.credential_provider is not None
        request.majority = self.needs_view
        request.primary = self.primary if login else None       # only a reconnect uses it
        request.is_repeat = address and login and self.lookup is not None
        request.endpoint = self.endpoint
        request.hostname = self.hostname
        # The lookup times out before the dial does, so that the dial can report the lookup's error.
        request.timeout_ns = self.timeouts.connect_ns // 10 * 9
        return request

    cpdef bint needs_lookup(self, Dial dial) noexcept:
        """Does this dial need a new lookup?"""
        return dial.addresses is None and self.lookup is None

    cpdef int set_lookup(self, LookupResult result, int64_t now) except -1:
        """Record a started lookup, which fills in `result`. If its dial ends, the next uses it."""
        self.lookup = result
        self.lookup_ns = now
        self.repeat = None
        return 0

    cdef int64_t repeat_ns(self) noexcept:
        """Return when to start a second DNS lookup, if the first still has no reply; or NEVER."""
        if self.lookup is None or self.lookup.done or self.lookup.places or self.repeat is not None:
            return NEVER
        return self.lookup_ns + REPEAT_NS if self.has_name else NEVER

    cdef LookupResult result(self):
        """Return the finished lookup, or else a successful second lookup; otherwise None."""
        if self.lookup is None or self.lookup.done:
            return self.lookup
        if self.repeat is not None and self.repeat.done and self.repeat.places:
            return self.repeat
        return None

    cdef LookupResult complete(self, Dial dial):
        """Move the lookup's result into this dial, and return it. None: the lookup is not done."""
        cdef LookupResult result = self.result()
        if result is None:
            return None
        self.lookup = self.repeat = None
        if self.options.service is not None:
            self.label = "" if result.endpoint is None else _label_of("primary", result.endpoint)
            dial.primary = result.epoch, result.endpoint
            self.primary = self.primary if dial.is_probe else None
        if result.outcome:
            return result
        # The name that the certificate had last time is tried first.
        dial.other_hosts = [name for name in result.tls_names if name != self.tls_name]
        if self.tls_name in result.tls_names:
            dial.host = self.tls_name
        elif dial.other_hosts:
            dial.host = dial.other_hosts.pop(0)
        dial.view.epoch, dial.view.endpoint = result.epoch, result.endpoint
        if self.needs_view:
            dial.view.until_ns = self.lookup_ns + VIEW_NS
        dial.login_due_ns = self.lookup_ns + result.login_lasts_ns
        if self.options.credential_provider is not None:
            dial.username, dial.password = result.username, result.password
        dial.addresses = self._ordered(result.places)
        return result

    cdef list _ordered(self, tuple addresses):
        """Order the addresses: the last one that worked first, the last one that failed last."""
        cdef list ordered = list(addresses)
        if self.last_failed in ordered:
            ordered.remove(self.last_failed)
            ordered.append(self.last_failed)
        if self.last_good in ordered:
            ordered.remove(self.last_good)
            ordered.insert(0, self.last_good)
        return ordered

    cdef int note_success(self, object address, Dial dial) except -1:
        """Remember the address, TLS name and primary of a successful dial, for the next one."""
        self.last_good = address
        self.tls_name = dial.host
        self.primary = dial.primary
        return 0

    cdef int note_failure(self, object address) except -1:
        """Remember that this address failed or is silent, so that it is tried last."""
        self.last_failed = address
        if self.last_good == address:
            self.last_good = None
        return 0
