cpdef run(steps)
