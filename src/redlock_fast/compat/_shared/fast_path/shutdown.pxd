# C functions and a C variable, because finalizers call them after the interpreter has cleared the
# module's globals.
from redlock_fast.compat._shared.fast_path.main_api cimport disconnect, is_set_up

cdef object is_finalizing
