from redlock_fast._locking.hold cimport Hold
from redlock_fast._locking.request cimport Request
from redlock_fast._locking.session cimport Session
from redlock_fast._locking.waiting.waiter cimport Waiter
from redlock_fast._protocol.round.round cimport Round
