cimport cython

from redlock_fast._locking.hold cimport Hold
from redlock_fast._locking.plan cimport Wait
from redlock_fast._locking.renewal.expiry cimport Expiry
from redlock_fast._locking.session cimport Session


@cython.locals(turns=list)
cpdef queue_turn(Session session, list holds, Wait turn)


@cython.locals(turns=list)
cpdef queue_turn_first(Session session, list holds, Wait turn)


@cython.locals(turns=list)
cpdef bint has_turn(Hold hold, Wait turn) except -1


@cython.locals(hold=Hold, turns=list)
cpdef end_turn(list holds, Wait turn)


@cython.locals(hold=Hold, expiry=Expiry)
cdef list _turns_of(Session session, list holds, Wait turn)
