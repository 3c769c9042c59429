from redlock_fast._locking.hold cimport Hold
from redlock_fast._locking.session cimport Session
from redlock_fast._protocol.round cimport Round, new_round, single_round
from redlock_fast._protocol.rules cimport quorum
