"""Members that are too slow for the rounds of a server or a head, and so are left out of them. Pure.

A member rests once none of its updates has counted for MISSED_ROUNDS rounds and MISSED_S seconds. It is then called to single rounds only, so that no
newer call outdates its download and no updates queue up on its uplink:

- if its update counts in that round, the rest is over;
- if it counts late, the member is called again at once, and so goes on at its own pace;
- otherwise it gets one more try, because the first may have waited for older bytes, and then rests twice as long as before.
"""

from __future__ import annotations

import math
from collections.abc import Collection, Iterable, Mapping
from typing import Final

from msgspec import Struct, field

from fog_common.runtime.checkpoints.spool import WINDOW
from fog_common.runtime.machine import Peer
from fog_common.wire.text import listed
from fog_learning.job.sections import Stragglers

MISSED_ROUNDS: Final = 6
"""The slowest of equal members hardly misses so many in a row. Rounds in which a late update may still count are added."""
NEAR: Final = 0.25
"""An update that is late by less than this part of its round is a near miss, which counts as that part of a miss. One often leads to the next."""
MISSED_S: Final = 120.0
"""Where rounds are short, a brief stall misses many of them."""
MAX_DOUBLINGS: Final = 5

Instance = tuple[int, int]
"""(since, incarnation) of a Peer."""


def queue_length(before: int, number: int, late_rounds: int = 0) -> int:
    """Return `Send.newest` for a member's update of round `number`, which follows one of round `before`.

    After a rest it withdraws the updates that still wait for the uplink, since none of them can count.
    """
    return 1 if before and number > before + late_rounds + 1 else WINDOW


class Straggler(Struct, omit_defaults=True):
    """A member that has missed a round since its last update that counted. Times are job time, in seconds."""

    since: float
    """Opening of the first round that it missed."""
    round: int = 0
    """The last round that it missed, or to which it was called while it rests."""
    missed: int = 0
    near_misses: int = 0
    missed_s: float | None = None
    """Time for which it had missed rounds when it began to rest, and the unit of its rests. None: it does not rest."""
    doublings: int = 0
    due_at: float = 0.0
    """It is called to the first round that opens from then on."""
    called_at: float | None = None
    """Opening of `round`, while its update has not arrived."""
    tries: int = 0
    """Calls since it last rested or counted."""
    counts_late: bool = False
    left_as: Instance | None = None
    """The instance that was last declared gone."""
    took_s: float = 0.0
    took_rounds: int = 0
    """These two of its last late update; 0: none has arrived."""

    @property
    def rest_s(self) -> float:
        return (self.missed_s or 0.0) * 2.0**self.doublings

    def is_in_vain(self, settings: Stragglers) -> bool:
        """Whether its updates do not count at its own pace either. With `late: accept`, only its first single calls show that."""
        has_failed = self.doublings > 1 or (self.took_s > 0 and not self.tries)
        return not self.counts_late and (has_failed or settings.late == "drop")


class Resting(Struct, omit_defaults=True):
    """Members are named by their tasks."""

    stragglers: dict[str, Straggler] = field(default_factory=dict)
    round: int = 0
    opened_at: float = 0.0
    previous_s: float = 0.0
    """Duration of the round before."""

    def __contains__(self, name: object) -> bool:
        """Whether the member is called to single rounds only."""
        return name in self.stragglers and self.stragglers[str(name)].missed_s is not None

    def among(self, names: Collection[str]) -> list[str]:
        """Return those of these members that are called to single rounds only."""
        return [name for name in self.stragglers if name in self and name in names]

    def left_out(self, names: Collection[str]) -> list[str]:
        """Return those of these members that rest in the open round."""
        return [name for name in self.among(names) if self.stragglers[name].round != self.round]

    def open(self, number: int, now: float) -> None:
        self.round, self.opened_at, self.previous_s = number, now, now - self.opened_at

    def select(self, names: Iterable[str]) -> list[str]:
        """Return those of these members that take part in the open round; the caller must call them."""
        return [name for name in names if name not in self or self._try(self.stragglers[name])]

    def _try(self, straggler: Straggler) -> bool:
        if straggler.round != self.round and self.opened_at >= straggler.due_at:
            if straggler.called_at is not None:  # no answer in a whole rest
                straggler.tries, straggler.counts_late = 0, False
            if not straggler.tries and not straggler.counts_late:
                straggler.doublings = min(straggler.doublings + 1, MAX_DOUBLINGS)
            self._call(straggler)
        return straggler.round == self.round

    def _call(self, straggler: Straggler) -> None:
        straggler.round, straggler.called_at, straggler.due_at = self.round, self.opened_at, self.opened_at + straggler.rest_s
        straggler.tries += 1

    def wake(self, names: Collection[str]) -> list[str]:
        """The open round needs those of these members that rest; return them."""
        woken = self.left_out(names)
        for name in woken:
            self._call(self.stragglers[name])
        return woken

    def expects(self, names: Collection[str], oldest: int) -> bool:
        """Whether one of these members works on an earlier round, from round `oldest` on."""
        return any(self.stragglers[name].called_at is not None and self.stragglers[name].round >= oldest for name in self.left_out(names))

    def arrived_late(self, name: str, number: int, now: float) -> bool:
        """An update of that closed round has arrived; return whether it answers a resting member's call."""
        if name not in self and (number == self.round or (number == self.round - 1 and now - self.opened_at < NEAR * self.previous_s)):
            self.stragglers.setdefault(name, Straggler(self.opened_at)).near_misses += 1
        straggler = self.stragglers.get(name)
        if straggler is None or straggler.called_at is None or number != straggler.round:
            return False
        straggler.took_s, straggler.took_rounds, straggler.called_at = now - straggler.called_at, self.round - number, None
        if straggler.tries == 1:
            straggler.due_at = now
        else:
            straggler.due_at, straggler.tries, straggler.counts_late = now + max(straggler.rest_s, straggler.took_s), 0, False
        return True

    def counted_late(self, name: str) -> None:
        if name not in self:
            return self.forget(name)
        straggler = self.stragglers[name]
        straggler.counts_late, straggler.doublings = True, 0
        if straggler.called_at is None:
            straggler.tries, straggler.due_at = 0, 0.0
        else:
            straggler.tries = 1

    def forget(self, name: str) -> None:
        """The member's update has counted in time."""
        self.stragglers.pop(name, None)

    def left(self, peer: Peer) -> None:
        if peer.task in self.stragglers:
            self.stragglers[peer.task].left_as = (peer.since, peer.incarnation)

    def joined(self, peer: Peer) -> None:
        """A new instance begins anew: it may have crashed rather than been slow, and may be on another node."""
        if peer.task in self.stragglers and self.stragglers[peer.task].left_as != (peer.since, peer.incarnation):
            self.forget(peer.task)

    def miss(self, name: str, now: float, late_rounds: int = 0) -> None:
        """The member was called to the open round, which goes on without its update."""
        straggler = self.stragglers.setdefault(name, Straggler(self.opened_at))
        if name in self or straggler.round == self.round:
            return
        straggler.round, straggler.missed = self.round, straggler.missed + 1
        if straggler.missed - (1 - NEAR) * straggler.near_misses >= MISSED_ROUNDS + late_rounds and now - straggler.since >= MISSED_S:
            straggler.missed_s = now - straggler.since
            round_s = straggler.missed_s / straggler.missed
            straggler.due_at = now + (late_rounds + 2) * round_s  # the first call comes soon, because it empties the member's queue

    def note(self, live: Collection[str], nodes: Mapping[str, str], settings: Stragglers, may_accept: bool) -> str:
        """Say who rests and what to change; '' if nobody does. nodes: by task. may_accept: the job allows `late: accept`."""
        slow = {nodes.get(name, name): self.stragglers[name] for name in self.among(live) if self.stragglers[name].is_in_vain(settings)}
        if not slow:
            return ""
        slowest = max(slow.values(), key=lambda straggler: straggler.took_s)
        who = f"{listed(sorted(slow))} {'rests' if len(slow) == 1 else 'rest'} and will be tried again"
        if settings.deadline_s is None and settings.quorum >= 1.0:
            return f"{who}: the link breaks before an update gets through. Repair it, or add `compression` to make updates smaller"
        reason = f"an update takes {slowest.took_s:.0f} s and arrives" if slowest.took_s else "updates arrive"
        remedies = [*([_accepting(settings, slowest)] if may_accept else []), _waiting(settings, slowest)]
        return f"{who}: {reason} too late to count. To learn from that data, {', or '.join(remedies)}, or add `compression` to make updates smaller"


def _accepting(settings: Stragglers, slowest: Straggler) -> str:
    """A round that expects a late update lasts until its deadline, and so longer than those that were measured."""
    rounds = slowest.took_rounds if settings.deadline_s is None or settings.quorum < 1.0 else math.ceil(slowest.took_s / settings.deadline_s)
    needed = math.ceil(1.25 * rounds) + 1
    if settings.late == "accept":
        return f"raise `stragglers.late_rounds`{f' to {needed}' if needed > settings.late_rounds else ''}"
    return f"set `stragglers.late: accept`{f' with `late_rounds: {needed}`' if needed > settings.late_rounds else ''}"


def _waiting(settings: Stragglers, slowest: Straggler) -> str:
    changes = ["set `stragglers.quorum: 1`"] if settings.quorum < 1.0 else []
    if settings.deadline_s is not None:
        needed_s = math.ceil(1.25 * slowest.took_s)
        changes.append(f"raise `stragglers.deadline_s`{f' to {needed_s}' if needed_s > settings.deadline_s else ''}")
    return f"{' and '.join(changes)} so that rounds wait longer"
