"""Words the events of a connection for the log of steps."""

from redlock_fast._platform.step_log cimport is_on, note_for_client


cdef int _note_step(Connection connection, str what) except -1:
    if is_on():
        name = connection.options.address
        place = None if connection.address is None else connection.address[1]
        # A host name, a Sentinel set or a Cluster does not say which server was dialled.
        if isinstance(place, tuple) and name != f"{place[0]}:{<int> place[1]}":
            name = f"{name} at {place[0]} port {<int> place[1]}"
        origin = connection.local and f" from {connection.local}"
        note_for_client(f"the connection to {name}{origin} {what}")
    return 0
