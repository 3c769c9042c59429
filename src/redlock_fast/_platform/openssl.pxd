cdef extern from *:
    """
    typedef struct rl_ssl rl_ssl;
    """
    ctypedef struct SSL "rl_ssl":       # OpenSSL's state of one connection; opaque
        pass

# Why a session cannot be used any more.
cdef enum Failure:
    CLOSED = -1         # by the peer, in an orderly way
    FAILED = -2         # OpenSSL has given an error code
    NO_MEMORY = -3
    HAS_KEY_LOG = -4    # its context has been given a key log, which needs the GIL
    EXITING = -5        # the process is exiting

cdef tuple wrap_bio(context, incoming, outgoing, str host, SSL** found)
cdef str reason_of(unsigned long code)

# For one thread at a time for each session. A negative result is a `Failure`.
cdef int encrypt(SSL* ssl, const char* p, int n, unsigned long* code) noexcept nogil
cdef int decrypt(SSL* ssl, char* p, int room, unsigned long* code) noexcept nogil
cdef int put_input(SSL* ssl, const char* p, int n) noexcept nogil
cdef int put_output(SSL* ssl, const char* p, int n) noexcept nogil
cdef size_t output_size(SSL* ssl) noexcept nogil
cdef void take_output(SSL* ssl, char* p, int n) noexcept nogil
cdef void remove_callbacks(SSL* ssl) noexcept

cdef void before_fork() noexcept nogil
cdef void after_fork(bint in_child) noexcept nogil
