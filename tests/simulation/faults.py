"""Actions that break a process, a connection or a server."""

from functools import wraps

from support.world import BY_SHA, MS

from redlock_fast._protocol.scripts import QUEUE


def fault(function):
    """Turn `function(client, server, random)` into an action on a random client and server."""

    @wraps(function)
    def action(world, random):
        client, server = random.choice(world.clients), random.choice(world.servers)
        world.count_action(function.__name__, f"{client.name}, master {server.index}")
        world.counts["faults"] += 1
        function(client, server, random)

    return action


# -- processes


@fault
def stop(client, server, random):
    client.stopped = True
    client.world.later(random.choice([50, 400, 1500, 3000]) * MS, _resume, client)


@fault
def hold_the_gil(client, server, random):
    client.away = True
    client.world.later(random.choice([50, 400, 1500, 4000, 9000]) * MS, _resume, client)


def _resume(client):
    if client in client.world.clients and not client.running:
        client.world.note(f"{client.name} runs again")
        client.stopped = client.away = False
        client.resumed_ns = client.now()
        for lock in client.locks if client.random.random() < 0.5 else ():
            lock.is_held()
        client.turn()


@fault
def crash(client, server, random):
    """The process dies, and a new one takes its place."""
    client.world.counts["dead waiter"] += client.session.queues.waiting
    client.stopped = True
    client.disconnect()
    client.close()
    client.world.replace(client, random)


# -- connections


def _links(client, server):
    return [link for link in client.links.values() if link.server is server]


@fault
def cut(client, server, random):
    for link in [link for link in server.links if link.client is client]:
        link.close_by_server()


@fault
def drop_packets(client, server, random):
    for link in _links(client, server):
        link.lossy = True


@fault
def break_off(client, server, random):
    """Close only the client's side, as a proxy may. Commands in flight still reach the server."""
    for link in _links(client, server):
        link.end_for_client()


@fault
def slow_down(client, server, random):
    """Add latency to the client's open connections to the server, but not to later ones."""
    for link in _links(client, server):
        link.slow_ns = random.choice([15, 30, 100, 700]) * MS


# -- servers


@fault
def hang(client, server, random):
    server.stopped = True
    server.world.later(random.choice([20, 80, 700]) * MS, server.resume)


@fault
def restart(client, server, random):
    server.restart()


@fault
def go_down(client, server, random):
    server.up = False
    server.restart()
    server.world.later(random.choice([30, 500]) * MS, setattr, server, "up", True)


@fault
def reply_with_errors(client, server, random):
    reply = random.choice([b"-OOM x\r\n", b"-LOADING x\r\n", b"-READONLY x\r\n", b"+PONG\r\n"])
    server.answers = {random.choice(["SET", "script"]): reply}
    server.world.later(random.choice([5, 100]) * MS, server.answers.clear)


@fault
def flush_scripts(client, server, random):
    server.known.clear()


@fault
def evict_script(client, server, random):
    """Reply NOSCRIPT to the next EVALSHA only, as if another client then reloaded the script."""

    def once(words):
        if words[1] not in BY_SHA:
            return None
        del server.answers["script"]
        return b"-NOSCRIPT No matching script. Please use EVAL.\r\n"

    server.answers = {"script": once}


@fault
def flush_queues(client, server, random):
    """Delete the wait queues. The locks' keys stay, so no lock can be granted twice."""
    for key in [key for key in server.keys if key.endswith(QUEUE)]:
        server.world.counts["flushed queue"] += 1
        del server.keys[key]


# -- servers that lose locks; safe only if clients then avoid them for the longest ttl (quarantine)


@fault
def flush_all(client, server, random):
    server.roll_back({})


@fault
def save_snapshot(client, server, random):
    server.snapshot = dict(server.keys)


@fault
def restart_with_loss(client, server, random):
    server.roll_back(random.choice([{}, server.snapshot]))
    server.restart()


@fault
def fail_over_and_back(client, server, random):
    """Fail over and back: the server keeps its run ID, but gets a lagging replica's keys."""
    server.roll_back(server.snapshot)
    server.replid = str(next(server.world.serials))
    server.disconnect()


PROCESSES = {stop: 2, hold_the_gil: 3, crash: 0.5}
CONNECTIONS = {cut: 2, drop_packets: 3, break_off: 2, slow_down: 3}
SERVERS = {
    hang: 2,
    restart: 2,
    go_down: 2,
    reply_with_errors: 2,
    flush_scripts: 1,
    evict_script: 1,
    flush_queues: 1,
}
DATA_LOSS = {flush_all: 1, save_snapshot: 3, restart_with_loss: 1, fail_over_and_back: 1}
