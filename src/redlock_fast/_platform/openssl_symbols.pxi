# The functions of OpenSSL, which are looked up at run time so that the build needs no headers.

from libc.string cimport memcpy

cdef extern from "loaded_library.h":
    void* rl_loaded_library(const char* path)       # NULL: not loaded, or no shared library
    void* rl_symbol(void* library, const char* name)

cdef extern from "loaded_library.h":
    """
    static RL_THREAD_LOCAL unsigned long created_count;
    static RL_THREAD_LOCAL void *last_created;
    """
    unsigned long created_count     # sessions that this thread has created
    SSL* last_created               # the last of them, unless this thread has freed it

# These have the constants and signatures below. Another major version may change them, so compare
# its headers, and add it to `make platforms`.
cdef tuple TESTED_VERSIONS = ("OpenSSL 1.1.1", "OpenSSL 3.", "OpenSSL 4.")

cdef enum:
    CRYPTO_EX_INDEX_SSL = 0
    SSL_ERROR_WANT_READ = 2
    SSL_ERROR_ZERO_RETURN = 6

ctypedef int (*Transfer)(void*, void*, int) noexcept nogil
ctypedef void (*ExDataHook)(void*, void*, void*, int, long, void*) noexcept nogil

cdef Transfer SSL_read, SSL_write, BIO_read
cdef int (*BIO_write)(void*, const void*, int) noexcept nogil
cdef size_t (*BIO_ctrl_pending)(void*) noexcept nogil
cdef void* (*SSL_get_rbio)(SSL*) noexcept nogil
cdef void* (*SSL_get_wbio)(SSL*) noexcept nogil
cdef void* (*SSL_get_SSL_CTX)(SSL*) noexcept nogil
cdef void* (*SSL_CTX_get_keylog_callback)(void*) noexcept nogil
cdef void (*SSL_set_msg_callback)(SSL*, void*) noexcept nogil
cdef void (*SSL_set_psk_client_callback)(SSL*, void*) noexcept nogil
cdef int (*SSL_get_error)(SSL*, int) noexcept nogil
cdef unsigned long (*ERR_peek_last_error)() noexcept nogil
cdef void (*ERR_clear_error)() noexcept nogil
cdef const char* (*ERR_reason_error_string)(unsigned long) noexcept nogil
cdef int (*CRYPTO_get_ex_new_index)(int, long, void*, ExDataHook, void*, ExDataHook) noexcept nogil

cdef str _load_obstacle = None


cdef str _load_once():
    """Look the functions up, once `ssl` has a context. Returns why they cannot be used, or ""."""
    global _load_obstacle
    if _load_obstacle is None:
        import _ssl as module
        version = module.OPENSSL_VERSION
        path = os.fsencode(getattr(module, "__file__", None) or "")
        if _load_obstacle is None:      # another thread may have run inside `fsencode`
            _load_obstacle = _load(path, version)
    return _load_obstacle


cdef str _load(bytes path, str version):
    """Runs no Python code, because hooks that were registered twice would count twice."""
    # BoringSSL and AWS-LC also go by the name "OpenSSL 1.1.1 (compatible; ...)".
    if not version.startswith(TESTED_VERSIONS) or "compatible" in version:
        return f"this Python has {version}, not OpenSSL 1.1.1, 3 or 4"
    cdef void* library = rl_loaded_library(path) if path else NULL
    if library == NULL or not _find_all(library):
        return "this build of Python gives no access to its OpenSSL"
    if not _start_guard() or (
        CRYPTO_get_ex_new_index(CRYPTO_EX_INDEX_SSL, 0, NULL, _on_new, NULL, _on_free) < 0
    ):
        ERR_clear_error()
        return "there was no memory to set up OpenSSL"
    return ""


cdef bint _find_all(void* library) noexcept:
    return (
        _find(library, "SSL_read", &SSL_read)
        and _find(library, "SSL_write", &SSL_write)
        and _find(library, "BIO_read", &BIO_read)
        and _find(library, "BIO_write", &BIO_write)
        and _find(library, "BIO_ctrl_pending", &BIO_ctrl_pending)
        and _find(library, "SSL_get_rbio", &SSL_get_rbio)
        and _find(library, "SSL_get_wbio", &SSL_get_wbio)
        and _find(library, "SSL_get_SSL_CTX", &SSL_get_SSL_CTX)
        and _find(library, "SSL_CTX_get_keylog_callback", &SSL_CTX_get_keylog_callback)
        and _find(library, "SSL_set_msg_callback", &SSL_set_msg_callback)
        and _find(library, "SSL_set_psk_client_callback", &SSL_set_psk_client_callback)
        and _find(library, "SSL_get_error", &SSL_get_error)
        and _find(library, "ERR_peek_last_error", &ERR_peek_last_error)
        and _find(library, "ERR_clear_error", &ERR_clear_error)
        and _find(library, "ERR_reason_error_string", &ERR_reason_error_string)
        and _find(library, "CRYPTO_get_ex_new_index", &CRYPTO_get_ex_new_index)
    )


cdef bint _find(void* library, const char* name, void* function_pointer) noexcept:
    cdef void* address = rl_symbol(library, name)
    memcpy(function_pointer, &address, sizeof(address))
    return address != NULL


cdef void _on_new(void* ssl, void* item, void* data, int i, long argl, void* argp) noexcept nogil:
    """Called by each `SSL_new` of the process."""
    global created_count, last_created
    created_count += 1
    last_created = <SSL*> ssl


cdef void _on_free(void* ssl, void* item, void* data, int i, long argl, void* argp) noexcept nogil:
    global last_created
    if <void*> last_created == ssl:
        last_created = NULL
