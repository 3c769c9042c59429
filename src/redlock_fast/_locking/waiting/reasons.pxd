from redlock_fast._locking.waiting.contender cimport Contender
from redlock_fast._locking.waiting.releases cimport ReleaseWatch
from redlock_fast._locking.waiting.states cimport awaits_queue
from redlock_fast._locking.waiting.wait_queue cimport WaitQueue
