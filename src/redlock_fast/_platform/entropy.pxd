cpdef bytes draw_token()
cpdef list draw_tokens(Py_ssize_t count)
