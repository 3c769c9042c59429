# Native TLS: after its handshake, a socket encrypts and decrypts for itself, without the GIL.
#
# `Socket.queued` and `Socket.received` then hold plain bytes, so the rest of the client sees a
# plain connection. A session is used only with the set's mutex, while its socket is in the set.

from cpython.ref cimport Py_INCREF

from redlock_fast._platform cimport openssl
from redlock_fast._protocol.connection.tls_stream cimport TlsStream
from redlock_fast._protocol.wire.wire cimport buf_reserve

cdef enum:
    # The most bytes to encrypt before the mutex is released: four full records.
    MAX_ENCRYPTED = 64 * 1024


cdef void _take_session(SocketSet sockets, Socket* s, TlsStream stream) noexcept:
    """Continue the session of a stream whose handshake is complete. Acquires the mutex.

    The records that wait on either side go back into OpenSSL's buffers, so any moment will do.
    """
    cdef openssl.SSL* ssl = stream.session
    cdef int failure
    openssl.remove_callbacks(ssl)
    Py_INCREF(stream.tls)
    mutex_lock(&sockets.mutex)
    s.tls.ssl = ssl
    s.tls.owner = <PyObject*> stream.tls
    failure = (
        openssl.put_output(ssl, s.queued.p, s.queued.n)
        or openssl.put_output(ssl, stream.out.p, stream.out.n)
        or openssl.put_input(ssl, s.received.p, s.received.n)
    )
    s.queued.n = s.received.n = 0
    if failure:
        _fail_session(sockets, s, failure)
    else:
        _decrypt_input(sockets, s)
    sockets.pending = True
    mutex_unlock(&sockets.mutex)


cdef void _encrypt_queued(SocketSet sockets, Socket* s) noexcept nogil:
    """Fill the empty `sending` with the next records."""
    cdef NativeTls* tls = &s.tls
    cdef size_t limit, size
    cdef int taken = 1
    if tls.done == tls.plain.n:
        tls.plain.n = tls.done = 0
        tls.plain, s.queued = s.queued, tls.plain
    limit = min(tls.plain.n, tls.done + MAX_ENCRYPTED)
    while taken and tls.done < limit:
        taken = openssl.encrypt(tls.ssl, tls.plain.p + tls.done, limit - tls.done, &tls.code)
        if taken < 0:
            _fail_session(sockets, s, taken)
            return
        tls.done += taken
    size = openssl.output_size(tls.ssl)
    if buf_reserve(&s.sending, size) != 0:
        _fail_session(sockets, s, openssl.NO_MEMORY)
    elif size:
        openssl.take_output(tls.ssl, s.sending.p, size)
        s.sending.n = size


cdef inline bint _has_tls_output(Socket* s) noexcept nogil:
    """Does its session have bytes to send, apart from `queued`?"""
    if s.tls.ssl == NULL or s.tls.failure:
        return False
    return s.tls.done < s.tls.plain.n or openssl.output_size(s.tls.ssl) > 0


cdef void _receive_records(SocketSet sockets, Socket* s, int size) noexcept nogil:
    """Decrypt `size` bytes that were read into the set's chunk."""
    cdef int failure = s.tls.failure or openssl.put_input(s.tls.ssl, sockets.chunk, size)
    if failure:
        _fail_session(sockets, s, failure)
        return
    _decrypt_input(sockets, s)
    # In a renegotiation, a read causes output or lets a write go on.
    if not s.blocked and _has_tls_output(s):
        sockets.pending = sockets.unblocked = True
        net.poller_wake(&sockets.poller)


cdef void _decrypt_input(SocketSet sockets, Socket* s) noexcept nogil:
    """Decrypt all complete records. No event would announce any that were left."""
    cdef int size
    while (size := openssl.decrypt(s.tls.ssl, sockets.chunk, CHUNK, &s.tls.code)) > 0:
        if not sockets._receive(s, size):
            size = openssl.NO_MEMORY
            break
    if size < 0:
        _fail_session(sockets, s, size)


cdef void _fail_session(SocketSet sockets, Socket* s, int failure) noexcept nogil:
    """Stop using a session, and have the reactor end its connection."""
    s.tls.failure = failure
    sockets._report(s, END_OF_FILE)
    net.poller_remove(&sockets.poller, s.fd)
    net.poller_wake(&sockets.poller)
