# See background.pyx for the contract.

cpdef bint may_start(object owner) except -1
cpdef has_ended(object owner)
