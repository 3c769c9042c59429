# The log of steps. See step_log.pyx for the contract.

cpdef bint is_on() noexcept
cpdef bint refresh() except -1
cpdef begin_call()
cpdef note(str text)
cpdef note_for_client(str text)
cpdef str quoted(bytes key)
