# TLS of one connection. See tls_stream.pyx for the contract.

from redlock_fast._platform.openssl cimport SSL
from redlock_fast._protocol.wire cimport Buf

cdef tuple describe_native_failure(int failure, unsigned long code)

cdef class TlsStream:
    cdef readonly bint open     # the handshake is over
    cdef Buf out                # records to send; the reactor takes them away
    cdef Buf plain              # what records held, and was not taken yet
    cdef bint due               # the handshake is to be begun
    cdef object trouble         # (outcome, cause): what ended it, behind `plain`; or None
    cdef object options         # tls.TlsOptions
    cdef str host               # what the certificate has to name
    cdef object tls             # ssl.SSLObject; None: the handshake has not begun
    cdef object incoming        # ssl.MemoryBIO: records read
    cdef object outgoing        # ... and written
    cdef SSL* session           # that of `tls`, for the socket to take; NULL: the fallback applies

    cdef str _wrap(self)
    cdef int shake(self) except -1
    cdef int write(self, bytes data) except -1
    cdef int read(self, bytes records) except -1
    cdef int _drain(self) except -1
    cdef int _failed(self, object error) except -1
