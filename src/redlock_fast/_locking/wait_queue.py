"""Waiting for a lock that is taken: the callers of one client stand in line for it.

The first in line asks the masters; the others only wait. It asks again when masters tell that the
lock was released, and now and then besides: a message may be lost, or the holder be gone. A lock
that is released goes to the next in line without a word to the masters, for a moment only. Then it
is released there, and the line lets other clients go first.

`again` is a plan (see `plan`). Besides what plans yield, it yields its `Place`, and waits there.

Never: I/O, clocks, threads.
"""

from __future__ import annotations

from collections import deque
from collections.abc import Callable
from typing import Any, Final

from redlock_fast._locking.fencing import Fences
from redlock_fast._locking.hold import Hold, Settings
from redlock_fast._locking.plan import (
    FOREVER,
    RELEASES,
    WAITED,
    Plan,
    began,
    give_up,
    granted,
    new_try,
)
from redlock_fast._locking.retry import Pauses
from redlock_fast._locking.telemetry import warn
from redlock_fast._protocol.fleet import Fleet
from redlock_fast._protocol.round import Round
from redlock_fast._protocol.rules import MIN_PAUSE_NS, NO, NS_PER_MS

# One client keeps a lock for so long while its callers hand it on; then others have their chance.
TURN_NS: Final = 50 * NS_PER_MS
# It is handed on before this share of its ttl is over, so that each holder has nearly all of it.
SHARE: Final = 10
# Where other clients wait, this one stays away for two round trips, or so long: they may be asleep.
AWAY_NS: Final = 2 * NS_PER_MS
# A line that will hear of the release asks after pauses of this share of its wait, and at least so
# often. That is for locks that expire, or that other libraries release.
POLL_SHARE: Final = 16
POLL_NS: Final = 1_000 * NS_PER_MS
# So many names of locks that callers have are known.
MOST_NAMES: Final = 10_000
# So many releases whose answers were not waited for are remembered.
MOST_UNHEARD: Final = 1000
# Connections to hear masters by are kept for so long after the last line has needed them.
QUIET_NS: Final = 2_000 * NS_PER_MS
# Clients that race for a released lock spread out over so many round trips; the others sleep on.
SPREAD: Final = 8
MOST_RIVALS: Final = 64


class Place:
    """One caller's place in a line, where its driver waits until it is rung, or `until_ns`.

    Attributes:
        line: the line.
        stands: it is in there,
        asks: ... and asks the masters right now.
        ttl_ms: the ttl that the caller wants.
        until_ns: when to go on if it is not rung.
        rung: it was, and has not gone on yet.
        wake: wakes the driver; None: it does not wait.
        given: the round that granted the lock that was handed on to this caller; None: none was.
        given_ns: when that was.
    """

    # For type checkers; waiting.pxd makes them fields of a C struct.
    line: Line
    stands: bool
    asks: bool
    ttl_ms: int
    until_ns: int
    rung: bool
    wake: Callable[[], Any] | None
    given: Round | None
    given_ns: int

    def __init__(self, line: Line, ttl_ms: int) -> None:
        self.line = line
        self.ttl_ms = ttl_ms
        self.stands = True

    def ring(self) -> None:
        """Have the caller go on."""
        if not self.rung:
            self.rung = True
            if self.wake is not None:
                self.wake()


class Line:
    """Callers that want one name, in the order in which they came.

    Attributes:
        key: the name.
        places: of the callers that wait.
        round: by which another caller of this client has the lock, or tries to get it; else None.
        ask_ns: when the first in line is to ask the masters.
        free: masters that the name may be free on, as bits: they have granted the last try in vain,
            or told of a release since it began.
        told_ns: when they became a quorum; 0: they are none.
        rivals: about how many other clients wait for the name, as far as lost races tell.
        listening: masters are to tell of releases,
        telling: ... and these do, as bits.
    """

    # For type checkers; waiting.pxd makes them fields of a C struct.
    lines: Lines
    key: bytes
    places: deque[Place]
    round: Round | None
    ask_ns: int
    free: int
    told_ns: int
    rivals: int
    listening: bool
    telling: int

    def __init__(self, lines: Lines, key: bytes, round: Round | None, ask_ns: int) -> None:
        self.lines = lines
        self.key = key
        self.places = deque()
        self.round = round
        self.ask_ns = ask_ns

    def hear(self, master: int, now: int) -> None:
        """The name may be free on this master: it tells of a release, or will do so from now on."""
        self.free |= 1 << master
        self.telling |= 1 << master
        self.consider(now)

    def will_hear(self) -> bool:
        """Will callers here be told when the lock is released, as a rule?"""
        if self.round is not None:
            return True
        return self.listening and 2 * self.telling.bit_count() > self.lines.n

    def consider(self, now: int) -> None:
        """Have the first in line ask, if the lock may be had.

        Where several clients wait, they do so at different times, and most not at all, or none
        would get a quorum.
        """
        if self.told_ns or 2 * self.free.bit_count() <= self.lines.n:
            return
        self.told_ns = now
        delay = int(self.lines.settings.jitter() * self.rivals * self.lines.trip_ns)
        if self.places and delay <= SPREAD * self.lines.trip_ns:
            self.ask_ns = min(self.ask_ns, now + delay)
            self.places[0].ring()

    def begin_try(self) -> int:
        """A caller asks: what is heard from now on may be news. Returns `told_ns`."""
        told, self.told_ns = self.told_ns, 0
        self.free = 0
        return told

    def refused(self, round: Round, now: int, ask_ns: int) -> None:
        """This try of the first in line came to nothing; it asks again then, or when it hears."""
        self.ask_ns = ask_ns
        if round.verdict(0) != NO:
            return
        self.lines.trip_ns = now - round.start_ns
        self.free |= round.granted(0, FOREVER)  # it is deleted there
        self.consider(now)
        if not self.listening and self.round is None:
            self.telling = 0
            self.listening = self.lines.listen(self)

    def call(self, ask_ns: int) -> None:
        """Let the first in line ask the masters, then."""
        self.ask_ns = ask_ns
        if self.places:
            self.places[0].ring()


class Lines:
    """What the callers of one client have, try for, and wait for, by name.

    Args:
        n: how many masters there are.
        settings: of the client's plans.
        make_ears: makes what listens to masters: it has `listen(line)` and `ignore(line)`.

    Attributes:
        names: for each name the line of callers that wait for it, or the round by which one has the
            lock, or tries to get it.
        trip_ns: how long masters took to answer last.
        unheard: the last releases whose answers were not waited for.
        waiting: how many callers wait, in all lines.
        ears: None as long as no line has had to listen.
        handed, handed_ns: locks that were handed on, and how long that took in all.
        heard, heard_ns: locks that were granted after masters had told, and how long after.
    """

    # For type checkers; waiting.pxd makes them fields of a C struct.
    n: int
    settings: Settings
    make_ears: Callable[[], Any]
    names: dict[bytes, Round | Line]
    trip_ns: int
    unheard: dict[bytes, Round]
    most: int
    waiting: int
    ears: Any
    handed: int
    handed_ns: int
    heard: int
    heard_ns: int

    def __init__(self, n: int, settings: Settings, make_ears: Callable[[], Any]) -> None:
        self.n = n
        self.settings = settings
        self.make_ears = make_ears
        self.names = {}
        self.unheard = {}
        self.most = 64

    # -- a name without a line -------------------------------------------------------------------

    def end(self, key: bytes, round: Round | None) -> None:
        """The try of this round came to nothing, or its lock is not held any more."""
        known = self.names.get(key)
        if known is round:
            if known is not None:
                del self.names[key]
        elif type(known) is Line and known.round is round:
            known.round = None

    def sift(self) -> None:
        """Drop the names of locks that have expired; most are released long before.

        A program may take any number of locks and never release them. So if there are too many, all
        are dropped that no caller waits for: those who want them have to ask the masters.
        """
        rounds = [known for known in self.names.values() if type(known) is Round]
        now = max([round.start_ns for round in rounds], default=0)
        for key, known in list(self.names.items()):
            if isinstance(known, Line):
                over = not known.places and known.round is None and known.ask_ns < now
            else:
                over = (
                    0 < known.start_ns < now - known.ttl_ms * NS_PER_MS or len(rounds) > MOST_NAMES
                )
            if over and self.names.get(key) is known:
                del self.names[key]
        self.most = 2 * len(self.names) + 64

    # -- a line ----------------------------------------------------------------------------------

    def join(self, key: bytes, ttl_ms: int, first: bool, now: int) -> Place:
        """A caller begins to wait; `first`: it has tried already, before all others."""
        known = self.names.get(key)
        if isinstance(known, Line):
            line = known
        else:
            line = Line(self, key, known, now + self.settings.retry_delay_ns)
            self.names[key] = line
        place = Place(line, ttl_ms)
        if first:
            line.round = None
            line.places.appendleft(place)
        else:
            line.places.append(place)
        self.waiting += 1
        return place

    def leave(self, place: Place) -> None:
        """The caller does not wait any more."""
        line = place.line
        if not place.stands:
            return  # it was given the lock
        was_last = line.places[-1] is place
        line.places.remove(place)
        place.stands = False
        self.waiting -= 1
        if not line.places:
            self.close(line)
        elif was_last:
            line.places[-1].ring()  # it is the one to watch now, see `again`

    def heirs(self, key: bytes, ttl_ms: int) -> Line | None:
        """The line to whose first caller a lock with this ttl can be handed on, if there is one."""
        line = self.names.get(key)
        if not isinstance(line, Line) or not line.places:
            return None
        place = line.places[0]
        return None if place.asks or place.ttl_ms != ttl_ms else line

    def close(self, line: Line) -> None:
        """No caller waits there any more."""
        if line.listening:
            line.listening = False
            self.ears.ignore(line)
        if self.names.get(line.key) is line:
            if line.round is not None:
                self.names[line.key] = line.round
            else:
                del self.names[line.key]

    def listen(self, line: Line) -> bool:
        """Have masters tell when the lock of this line is released. False: it has to do without."""
        if self.ears is None:
            try:
                self.ears = self.make_ears()
            except OSError:  # no more descriptors
                return False
        self.ears.listen(line)
        return True

    def quiet_ns(self) -> int:
        """When to `hush`, as no line has needed the ears for some time; FOREVER: not yet."""
        if self.ears is None or not self.ears.quiet_ns:
            return FOREVER
        return self.ears.quiet_ns + QUIET_NS  # type: ignore[no-any-return]

    def hush(self) -> None:
        """Disconnect the ears. The next line that needs some gets others."""
        ears, self.ears = self.ears, None
        ears.close()

    def stats(self) -> dict[str, Any]:
        """See `Redlock.stats`."""
        return {
            "waiting": self.waiting,
            "handed_on": self.handed,
            "handed_on_ms": self.handed_ns / 1e6,
            "told": self.heard,
            "told_ms": self.heard_ns / 1e6,
        }

    def won(self, line: Line, round: Round, now: int, told_ns: int) -> None:
        """A caller in line has got the lock from the masters, by this round.

        Args:
            told_ns: when they had told that it may be had; 0: they had not.
        """
        if told_ns:
            self.heard += 1
            self.heard_ns += now - told_ns
            line.rivals //= 2
        line.round = round
        line.ask_ns = now + self.settings.retry_delay_ns
        if line.listening:
            line.listening = False
            self.ears.ignore(line)

    def give(self, line: Line, round: Round, now: int) -> None:
        """Hand the lock that this round has granted on to the first in line."""
        place = line.places.popleft()
        place.stands = False
        self.waiting -= 1
        place.given = round
        place.given_ns = now
        line.round = round
        line.ask_ns = now + self.settings.retry_delay_ns
        if not line.places:
            self.close(line)
        place.ring()

    def forget(self) -> None:
        """The callers are gone: their event loop was closed."""
        self.names = {}

    def ring_all(self) -> None:
        """Have all callers look: the client is being closed."""
        for line in list(self.names.values()):
            if type(line) is Line:
                for place in list(line.places):
                    place.ring()

    def released(self, key: bytes, round: Round, now: int, unheard: bool) -> None:
        """A lock was released on the masters, by this round.

        If other clients wait for it, as the answers tell, callers of this one stay away for a
        moment: or no other client would ever get the lock.

        Args:
            unheard: the answers are not waited for; those to the last such release count.
        """
        line = self.names.get(key)
        ask_ns = now
        wanted = round.wanted
        if unheard:
            last = self.unheard.get(key)
            wanted = line is not None or (last is not None and last.wanted)
            if len(self.unheard) > MOST_UNHEARD:
                self.unheard.clear()
            self.unheard[key] = round
        else:
            self.trip_ns = now - round.start_ns
        if wanted:
            ask_ns += max(2 * self.trip_ns, AWAY_NS)
            if line is None:
                line = self.names[key] = Line(self, key, None, ask_ns)
        if type(line) is Line and line.round is None:
            line.call(ask_ns)


def first_try(
    fleet: Fleet, settings: Settings, lines: Lines, key: bytes, ttl_ms: int, wait_ns: int | None
) -> Round | None:
    """The first try of an acquire, see `plan.new_try`.

    None: another caller of this client has the lock, tries to get it, or waits for it. So does this
    one, then, if it may wait.
    """
    known = key in lines.names
    if known and (settings.retries * settings.retry_delay_ns if wait_ns is None else wait_ns):
        return None
    round: Round = new_try(fleet, settings, key, ttl_ms, wait_ns)
    if not known:
        if len(lines.names) >= lines.most:
            lines.sift()
        lines.names[key] = round
    return round


def hand_on(fleet: Fleet, lines: Lines, hold: Hold, now: int) -> bool:
    """Give a lock that is to be released to the next in line. False: release it on the masters.

    The next one's lock has the same token, and is granted by the same round. So nothing else may
    know the token, or still change the key: then it is released.
    """
    line = lines.heirs(hold.key, hold.ttl_ms)
    origin = hold.origin
    if line is None or origin is None or origin.k > 1:
        return False
    age_ns = now - origin.start_ns
    if (
        age_ns > TURN_NS
        or age_ns * SHARE > hold.ttl_ms * NS_PER_MS
        or hold.told
        or hold.unanswered
        or hold.healing is not None
    ):
        return False
    hold.leave()
    fleet.count(RELEASES)
    lines.give(line, origin, now)
    return True


def again(
    fleet: Fleet,
    settings: Settings,
    lines: Lines,
    key: bytes,
    ttl_ms: int,
    round: Round | None,
    now: int,
    wait_ns: int | None,
    fences: Fences | None = None,
    hold: Any = None,
) -> Plan[tuple[Any, Round]]:
    """What follows the first try when it was not granted: waiting in line, and other tries.

    Args:
        round: the first try; `granted` has seen it. None: there was none, as another caller of this
            client has the lock, or waits for it.
        now: when it ended.
        wait_ns: None: `retries` decides; 0: that was it; else: keep trying that long from its start
            on (or FOREVER).
        fences: the lock is to have a fence, so it does not come from another caller.
        hold: the lock, if the first try has granted it, but `Fences.give` gave it no fence.

    Returns:
        The lock, or None if it is already held; and the last round.

    Raises:
        NoQuorum: the last try had no quorum of usable answers, or had it too late.
    """
    if hold is not None and fences is not None and round is not None:
        try:
            failed = yield from fences.settled(fleet, [hold], round)
        except BaseException:
            lines.end(key, round)
            raise
        if failed is None:
            return hold, round
    if round is None and wait_ns is None:
        wait_ns = settings.retries * settings.retry_delay_ns
    pauses = Pauses(settings, wait_ns)
    heir_ms = ttl_ms if fences is None else 0  # what no lock has is handed on to no caller
    since_ns = now if round is None else began(round)
    if round is None:
        pauses.begin(now)
    limit_ns = FOREVER  # when to ask for the last time; without it, `pauses` counts the tries
    place: Any = None
    heard = ending = False
    ask_ns = 0
    try:
        while True:
            if round is not None:  # and it came to nothing
                if heard:
                    place.line.rivals = min(place.line.rivals + 1, MOST_RIVALS)
                else:
                    pause = -1 if ending else pauses.after(began(round), now)
                    if pause < 0:
                        return None, give_up(fleet, round, since_ns, now)
                    if place is not None and place.line.will_hear():
                        pause = max(pause, min((now - since_ns) // POLL_SHARE, POLL_NS))
                    ask_ns = now + pause
                if wait_ns == FOREVER and round.verdict(0) != NO:
                    what = "waiting for a lock without a limit while there is no quorum"
                    warn(fleet, settings.warned, round, now, what)
            if place is None:
                place = lines.join(key, heir_ms, round is not None, now)
                if wait_ns is not None:
                    limit_ns = pauses.give_up_ns - NS_PER_MS
            if round is not None:
                place.line.refused(round, now, ask_ns)
            now = yield from _stand(settings, place, now, limit_ns)
            if place.given is not None:
                round, place.given = place.given, None
                hold = granted(fleet, settings, round, now, since_ns)
                if hold is not None:
                    fleet.time(WAITED, now - since_ns)
                    lines.handed += 1
                    lines.handed_ns += now - place.given_ns
                    return hold, round
                lines.end(key, round)  # this caller was away for longer than the ttl
                round = None
                place = lines.join(key, heir_ms, True, now)
                continue
            ending = now >= limit_ns
            heard = now < ask_ns and not ending
            told_ns = place.line.begin_try()
            left_ns = None if wait_ns is None else max(limit_ns - now, 1)
            round = new_try(fleet, settings, key, ttl_ms, left_ns)
            if fences is not None:
                fences.ask(round)
            place.asks = True
            try:
                now = yield round
            except BaseException:
                fleet.clean_up(round)
                raise
            hold = granted(fleet, settings, round, now, since_ns)
            if hold is not None and fences is not None:
                fences.give(fleet, hold, round)
                if not hold.number and (yield from fences.settled(fleet, [hold], round)):
                    hold = None
            if hold is not None:
                fleet.time(WAITED, now - since_ns)
                lines.won(place.line, round, now, told_ns)
                return hold, round
            place.asks = False
    finally:
        if place is None:
            lines.end(key, round)
        else:
            if place.given is not None:  # and the caller does not want it any more
                _pass(fleet, lines, place, now)
            lines.leave(place)


def _stand(settings: Settings, place: Place, now: int, limit_ns: int) -> Plan[int]:
    """Wait until a lock was handed on to this caller, or until it is to ask the masters.

    Returns:
        The time.
    """
    watch_ns = 0
    while place.given is None:
        line = place.line
        first = line.places[0] is place
        due = limit_ns
        if first:
            due = min(due, line.ask_ns)
        elif line.places[-1] is place:
            # The first in line may have become so without being woken, which saves a lot where
            # locks are handed on. So the last one sees to it that the first asks in time.
            due = min(due, max(line.ask_ns, watch_ns))
        if now < due:
            place.until_ns = due
            now = yield place
        elif first or now >= limit_ns:
            break
        else:
            line.places[0].ring()
            watch_ns = now + max(settings.retry_delay_ns, MIN_PAUSE_NS)
    return now


def _pass(fleet: Fleet, lines: Lines, place: Any, now: int) -> None:
    """Hand on a lock that was given to a caller who is gone."""
    round, place.given = place.given, None
    key = place.line.key
    line = lines.heirs(key, place.ttl_ms)
    if line is not None:
        lines.give(line, round, now)
        return
    fleet.clean_up(round)
    lines.end(key, round)
    rest = lines.names.get(key)
    if isinstance(rest, Line):
        rest.call(now)
