# TLS of one connection. See tls_stream.pyx for the contract.

from redlock_fast._platform.openssl cimport SSL
from redlock_fast._platform.threads cimport ClientLock
from redlock_fast._protocol.wire.wire cimport Buf

# Imported outcomes, which outlive the module's globals at exit.
cdef str CLOSED, CONFIG, PROTO

cdef tuple describe_native_failure(int failure, unsigned long code)

cdef class TlsStream:
    cdef readonly bint open     # the TLS handshake has succeeded
    cdef Buf out                # TLS records for the reactor to send
    cdef Buf plain              # decrypted bytes that the connection has not read yet
    cdef bint due               # the TLS handshake has yet to start
    cdef object trouble         # (outcome, cause, reason) if TLS ended after the bytes in `plain`
    cdef object options         # tls.TlsOptions
    cdef str host               # the host name that the certificate must match
    cdef object tls             # ssl.SSLObject; None: the handshake has not begun
    cdef object incoming        # ssl.MemoryBIO of received records
    cdef object outgoing        # ssl.MemoryBIO of records to send
    cdef SSL* session           # the OpenSSL session of `tls`, for native TLS; NULL: the fallback
    cdef ClientLock lock        # lent to the native renewer during each call of `ssl`; or None

    cdef str _wrap(self)
    cdef int step_handshake(self) except -1
    cdef int write(self, bytes data) except -1
    cdef int read(self, bytes records) except -1
    cdef int _drain(self) except -1
    cdef int _failed(self, object error) except -1
