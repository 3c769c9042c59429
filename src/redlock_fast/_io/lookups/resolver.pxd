cdef class Lifetime:
    cdef object __weakref__

# Imported outcomes, which outlive the module's globals at exit.
cdef str UNRESOLVED
