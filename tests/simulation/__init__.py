"""Several clients and masters in virtual time, with faults, checked after every event.

The engine, the `Session`, its plans and the native renewer are those of production. Only clocks,
sockets, servers and the scheduling of callers are simulated. A scenario and a seed decide a run.

    world        one run: its settings, its events in the order of time, and how it ends
    clock        clocks that drift
    network      connections
    server       a master with connections and subscribers
    subscriber   a client's subscriptions
    client       the driver, which runs plans
    program      the locks that a client's program has
    verbs        actions that call the library
    faults       actions that break something
    invariants   what must hold
    scenarios    which actions are mixed, and further invariants
    run          the command line; shrinks a run that fails
    mutants      shows that planted bugs are found
"""
