"""One connection's TLS through Python's `ssl`: its handshake, and the fallback for its records.

After the handshake, the socket normally takes the `session`, and the stream is dropped. Otherwise
`write` encrypts commands into `out`, and `read` decrypts replies into `plain`.

`ssl` releases the GIL while the client's lock is held, so a fork waits for that lock. It also runs
signal handlers. If one raises, the state of the session is unknown, and the connection must end.
"""

import os

from redlock_fast._platform cimport openssl
from redlock_fast._protocol.wire cimport buf_free, buf_put

from redlock_fast._config.values import is_true

cdef enum:
    MOST = 4096             # bytes taken out at a time

cdef object ssl = None      # the module, imported with the first connection that needs it

_REFUSED = "the server's certificate was refused: "
# How the cause begins if only the name is wrong. `ssl` words these two messages itself.
WRONG_NAME = (_REFUSED + "Hostname mismatch", _REFUSED + "IP address mismatch")
# OpenSSL's X509_V_ERR codes: for an unknown issuer, and those of VERIFY_X509_STRICT.
_REMEDIES = dict.fromkeys((2, 18, 19, 20, 21), "; name its CA with ssl_ca_certs") | dict.fromkeys(
    (78, *range(80, 95)),
    "; ssl_exclude_verify_flags=VERIFY_X509_STRICT turns this check off (the default before "
    "Python 3.13)",
)
_CLOSE_CAUSES = {
    openssl.CLOSED: "connection closed by the server",
    openssl.NO_MEMORY: "no memory for TLS records",
    openssl.HAS_KEY_LOG: "the TLS context has been given a key log",
    openssl.EXITING: "the process is exiting",
}


cpdef tuple describe_failure(error):
    """The (outcome, cause) of an `ssl.SSLError`. One made by truststore lacks some attributes."""
    cdef str reason = (getattr(error, "reason", None) or "").replace("_", " ").lower()
    if isinstance(error, ValueError):       # `ssl.SSLCertVerificationError`
        why = str(getattr(error, "verify_message", error))
        return "CONFIG", _REFUSED + why + _REMEDIES.get(getattr(error, "verify_code", 0), "")
    return _describe_reason(reason, error.strerror)


cdef tuple describe_native_failure(int failure, unsigned long code):
    """The (outcome, cause) of an `openssl.Failure`, with OpenSSL's error code."""
    if failure == openssl.FAILED:
        return _describe_reason(openssl.reason_of(code), None)
    return "closed", _CLOSE_CAUSES[failure]


cdef tuple _describe_reason(str reason, other_text):
    if "alert" in reason:
        # The server does not like what it was shown, such as no certificate.
        return "CONFIG", f"the server ended TLS: {reason}"
    if reason == "wrong version number":
        return "PROTO", "TLS failed: the answer is no TLS record; does the port speak TLS?"
    return "PROTO", f"TLS failed: {reason or other_text or 'no reason given'}"


def fallback_reason(options):
    """Why a new connection with these `TlsOptions` would use the TLS fallback; or ""."""
    return TlsStream(options)._wrap()


cdef class TlsStream:
    """TLS of one connection.

    Args:
        options: `tls.TlsOptions`.
        host: what the certificate has to name, in place of what `options` says; or None.
    """

    def __cinit__(self, options, str host=None):
        global ssl
        if ssl is None:
            import ssl
        self.options = options
        self.host = host or options.server_hostname
        self.due = True

    def __dealloc__(self):
        buf_free(&self.out)
        buf_free(&self.plain)

    cdef str _wrap(self):
        """Create `tls`. Returns why the fallback applies, or "" if there is a `session`."""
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

    cdef int shake(self) except -1:
        """Begin the handshake, or go on with it; `open` says whether that was the end of it."""
        self.due = False
        if self.tls is None:
            self._wrap()
        try:
            self.tls.do_handshake()
            self.open = True
        except ssl.SSLWantReadError:
            pass
        except ssl.SSLError as error:
            self._failed(error)
        return self._drain()

    cdef int write(self, bytes data) except -1:
        """Put bytes into records."""
        try:
            # With a MemoryBIO, which takes everything, this is all or nothing.
            self.tls.write(data)
        except ssl.SSLError as error:
            self._failed(error)
        return self._drain()

    cdef int read(self, bytes records) except -1:
        """Bytes came, cut anywhere: take out what is whole."""
        cdef bytes data
        cdef Py_ssize_t size = 0
        if records:
            self.incoming.write(records)
        if not self.open:
            self.shake()
        try:
            # To ask once more for nothing would cost an exception.
            while self.open and (self.incoming.pending or size == MOST):
                data = self.tls.read(MOST)
                size = len(data)
                if size == 0:
                    self.trouble = ("closed", "connection closed by the server")
                    break
                if buf_put(&self.plain, data, size) != 0:
                    raise MemoryError("no memory for replies")
        except ssl.SSLWantReadError:
            pass
        except ssl.SSLError as error:
            self._failed(error)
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
