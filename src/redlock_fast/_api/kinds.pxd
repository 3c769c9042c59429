from redlock_fast._api.block cimport BaseContext
from redlock_fast._api.client cimport BaseClient
from redlock_fast._api.lock cimport BaseLock
from redlock_fast._locking.session cimport Session

cdef class Block(BaseContext):
    cdef Session _session
    cdef object _owner, _ownership, _extra

cdef class Writer(Block):
    pass

cdef class Reentrant(Writer):
    cdef list _open

cdef class Reader(Block):
    pass

cdef class Permit(Block):
    pass

cdef class Group(Block):
    cdef object _names, _group

cdef BaseLock _base(object lock)
