from redlock_fast._locking.waiting.contender cimport Contender
from redlock_fast._locking.waiting.position cimport Position
from redlock_fast._locking.waiting.releases cimport ReleaseWatch
from redlock_fast._locking.waiting.wait_queue cimport WaitQueue
from redlock_fast._protocol.round.round cimport Round

cpdef Round failure_of(Contender caller, WaitQueue queue)
