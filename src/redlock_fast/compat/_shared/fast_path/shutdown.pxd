from redlock_fast.compat._shared.fast_path.main_api cimport session_of

# A C variable, because finalizers call it after the interpreter has cleared the module's globals.
cdef object is_finalizing
