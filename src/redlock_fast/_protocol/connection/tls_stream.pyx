"""One connection's TLS through Python's `ssl`: its handshake, and the fallback for its records.

After the handshake, the socket normally takes the `session`, and the stream is dropped. Otherwise
`write` encrypts commands into `out`, and `read` decrypts replies into `plain`.

`ssl` releases the GIL while the client's lock is held, so a fork waits for that lock. It also runs
signal handlers. If one raises, the state of the session is unknown, and the connection must end.
"""

import os

from redlock_fast._platform cimport openssl
from redlock_fast._protocol.wire.wire cimport buf_free, buf_put

from redlock_fast._config.values import is_true
from redlock_fast._protocol.outcomes import CLOSED, CONFIG, PROTO

cdef enum:
    READ_SIZE = 4096        # the most bytes per `SSLObject.read`

cdef object ssl = None      # the module, which is imported only if a master uses TLS

# OpenSSL's X509_V_ERR codes for a certificate of another host name, and of another IP address.
_WRONG_NAME = (62, 64)
# The reasons for a server's alerts, by OpenSSL's names for them.
_ALERTS = {"certificate required": "no client certificate"} | dict.fromkeys((
    "unknown ca", "bad certificate", "unsupported certificate", "certificate expired",
    "certificate revoked", "certificate unknown",
), "client certificate")
# Advice by OpenSSL's X509_V_ERR code: for an unknown issuer, and for VERIFY_X509_STRICT failures.
_REMEDIES = dict.fromkeys((2, 18, 19, 20, 21), "; name its CA with ssl_ca_certs") | dict.fromkeys(
    (78, *range(80, 95)),
    "; ssl_exclude_verify_flags=VERIFY_X509_STRICT turns this check off",
)
_CLOSE_CAUSES = {
    openssl.CLOSED: "connection closed by the server",
    openssl.NO_MEMORY: "no memory for TLS records",
    openssl.HAS_KEY_LOG: "the TLS context has been given a key log",
    openssl.EXITING: "the process is exiting",
}


cpdef tuple describe_failure(error):
    """Return (outcome, cause, reason) for an `ssl.SSLError`. truststore's lack some attributes."""
    cdef str name = (getattr(error, "reason", None) or "").replace("_", " ").lower()
    if isinstance(error, ValueError):       # `ssl.SSLCertVerificationError`
        code = getattr(error, "verify_code", 0)
        why = str(getattr(error, "verify_message", error)) + _REMEDIES.get(code, "")
        reason = "wrong name" if code in _WRONG_NAME else "certificate"
        return CONFIG, f"the server's certificate was refused: {why}", reason
    # OpenSSL 3.5 says this of any bad record. An older `ssl` has no name for it, or a wrong one.
    if "record layer failure" in str(error):
        return "PROTO", "TLS failed: record layer failure; does the port speak TLS?", "TLS"
    return _describe_named(name, error.strerror)


cdef tuple describe_native_failure(int failure, unsigned long code):
    """The (outcome, cause, reason) of an `openssl.Failure`, with OpenSSL's error code."""
    if failure == openssl.FAILED:
        return _describe_named(openssl.reason_of(code), None)
    return CLOSED, _CLOSE_CAUSES[failure], None


cdef tuple _describe_named(str name, other_text):
    if "alert" in name:
        reason = _ALERTS.get(name.partition("alert ")[2], "TLS")
        return CONFIG, f"the server ended TLS: {name}", reason
    if name == "wrong version number":
        return PROTO, "TLS failed: the answer is no TLS record; does the port speak TLS?", "TLS"
    return PROTO, f"TLS failed: {name or other_text or 'no reason given'}", "TLS"


def fallback_reason(options):
    """Why a new connection with these `TlsOptions` would use the TLS fallback; or ""."""
    return TlsStream(options)._wrap()


cdef inline void _lend(ClientLock lock) noexcept:
    if lock is not None:
        lock.lend()


cdef inline void _reclaim(ClientLock lock) noexcept:
    if lock is not None:
        lock.reclaim()


cdef class TlsStream:
    """TLS of one connection.

    Args:
        options: `tls.TlsOptions`.
        host: the name that the certificate must match; None: the one in `options`.
    """

    def __cinit__(self, options, str host=None):
        global ssl
        ssl = options.module
        self.options = options
        self.host = host or options.server_hostname
        self.due = True

    def __dealloc__(self):
        buf_free(&self.out)
        buf_free(&self.plain)

    cdef str _wrap(self):
        """Create the `SSLObject`. Returns why the TLS fallback is needed, or "" for native TLS."""
        context = self.options.context
        self.incoming = ssl.MemoryBIO()
        self.outgoing = ssl.MemoryBIO()
        if is_true(os.environ.get("REDLOCK_TLS_FALLBACK", "").strip()):
            self.tls = context.wrap_bio(self.incoming, self.outgoing, server_hostname=self.host)
            return "REDLOCK_TLS_FALLBACK is set"
        self.tls, obstacle = openssl.wrap_bio(
            context, self.incoming, self.outgoing, self.host, &self.session
        )
        return obstacle

    cdef int step_handshake(self) except -1:
        """Start or continue the TLS handshake. Sets `open` when it is complete."""
        self.due = False
        _lend(self.lock)
        try:
            if self.tls is None:
                self._wrap()
            self.tls.do_handshake()
            self.open = True
        except ssl.SSLWantReadError:
            pass
        except ssl.SSLError as error:
            self._failed(error)
        finally:
            _reclaim(self.lock)
        return self._drain()

    cdef int write(self, bytes data) except -1:
        """Encrypt `data` into TLS records in `out`."""
        _lend(self.lock)
        try:
            # A MemoryBIO never fills up, so there are no partial writes.
            self.tls.write(data)
        except ssl.SSLError as error:
            self._failed(error)
        finally:
            _reclaim(self.lock)
        return self._drain()

    cdef int read(self, bytes records) except -1:
        """Decrypt the complete records into `plain`, and buffer a partial one."""
        cdef bytes data
        cdef Py_ssize_t size = 0
        if self.tls is None:        # the server has spoken first
            self.step_handshake()
        if records:
            self.incoming.write(records)
        if not self.open:
            self.step_handshake()
        _lend(self.lock)
        try:
            # Stop when no input is left, because one more read would raise a costly exception.
            while self.open and (self.incoming.pending or size == READ_SIZE):
                data = self.tls.read(READ_SIZE)
                size = len(data)
                if size == 0:
                    self.trouble = (CLOSED, "connection closed by the server", None)
                    break
                if buf_put(&self.plain, data, size) != 0:
                    raise MemoryError("no memory for replies")
        except ssl.SSLWantReadError:
            pass
        except ssl.SSLError as error:
            self._failed(error)
        finally:
            _reclaim(self.lock)
        return self._drain()

    cdef int _drain(self) except -1:
        cdef bytes records
        if self.outgoing.pending:
            records = self.outgoing.read()
            if buf_put(&self.out, records, len(records)) != 0:
                raise MemoryError("no memory for a command")
        return 0

    cdef int _failed(self, object error) except -1:
        self.trouble = describe_failure(error)
        return 0
