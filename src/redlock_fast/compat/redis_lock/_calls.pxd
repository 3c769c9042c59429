from redlock_fast._platform.step_log cimport note, quoted, refresh

cdef _note_delete(lock, str event)
