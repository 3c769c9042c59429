"""Which masters get the key of a held lock again, and from when on their votes count.

A master may not have the key: it was restarted, it was away when the lock was taken, or another
client's key stood there. Once a quorum has confirmed an extension, such masters get the key, by a
round of their own (`plan.extend`). One `Healing` knows what has become of that, for one lock.

Never: rounds of its own, clocks.
"""

from __future__ import annotations

from redlock_fast._protocol.round import Round

_EVER = 1 << 62


class Healing:
    """What is known of one lock's masters, from its first confirmed extension on.

    All but the rounds are bits of masters.

    Attributes:
        extended, item: the last extension that a quorum confirmed, and its item there.
        known: masters that did not hold the key then.
        round: the last round that gave masters the key again; None: there was none.
        planted, refusing: masters that granted it in such rounds, and that did not.
        healed: masters that were given the key again, and have not confirmed it yet.
        barred: masters on their way to which more than one SET of the lock may be.
    """

    # For type checkers; healing.pxd makes them fields of a C struct.
    extended: Round | None
    item: int
    known: int
    round: Round | None
    planted: int
    refusing: int
    healed: int
    barred: int

    def voters(self, bits: int) -> int:
        """Masters that may hold the key, given those that may by the lock's own round."""
        if self.round is not None:
            granted = self.round.granted(0, _EVER)
            refused = self.round.refused(0) & self.round.asked
            self.planted = (self.planted | granted) & ~refused
            self.refusing = (self.refusing | refused) & ~granted
        return (bits | self.planted) & ~self.refusing

    def missing(self, round: Round, item: int, now: int) -> int:
        """Masters that are to get the key: they did not hold it when this round, which ended `now`,
        extended the lock, or were not asked.

        Also those that said so too late in the last one: a round ends with a quorum of answers.
        """
        bits = round.refused(item)  # as those count that were not asked
        late = 0
        if self.extended is not None:
            late = self.extended.refused(self.item) & ~self.known
            if self.round is not None and self.round.start_ns >= self.extended.start_ns:
                late &= ~self.round.asked  # who has got it since
        self.extended = round
        self.item = item
        self.known = bits
        bits |= late
        self.barred |= self.healed & bits
        self.healed = (self.healed & ~round.granted(item, now)) | bits
        return bits

    def begin(self, round: Round) -> None:
        """This round gives masters the key."""
        self.voters(0)  # which hears of the last such round
        self.round = round

    def unsure(self) -> int:
        """Masters to which a SET of the lock may still be on its way."""
        return self.healed | self.barred
