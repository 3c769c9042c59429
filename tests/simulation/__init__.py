"""Simulates clients, masters and faults in virtual time, and checks invariants after each event.

The engine, the `Session`, its plans and the native renewer are those of production. Only clocks,
sockets, servers and the scheduling of callers are simulated. A scenario and a seed determine a run.

A plan is a generator that implements an operation, such as an acquire, without doing I/O. It yields
waits and rounds. A round sends one command to the masters, and collects their replies. The native
renewer is the thread that renews locks without the GIL while Python code cannot run.

    world        one run: its settings, its event queue, and its final checks
    clock        clocks that drift
    network      connections
    server       a master with connections and subscribers
    subscriber   a client's subscriptions
    client       the driver, which runs plans
    program      the simulated application: its locks, and how it acquires and releases them
    verbs        actions that call the library
    faults       actions that break something
    invariants   the checks that apply to every scenario
    scenarios    which actions are mixed, and further invariants
    run          the command line; shrinks a run that fails
    mutants      shows that planted bugs are found
    flips        measures how many bugs drawn at random are found, with `comparisons` and `resume`
"""
