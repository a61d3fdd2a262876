"""Members that are too slow for the rounds of a server or a head, and so are left out of them. Pure.

A member rests once none of its updates has counted for BACKOFF_AFTER_ROUNDS rounds and BACKOFF_AFTER_S seconds. It is then called to single rounds only, so that no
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

from fog_common.runtime.checkpoints.spool import MAX_SPOOLED_IN_FLIGHT
from fog_common.runtime.machine import Peer
from fog_common.wire.text import format_list
from fog_learning.job.sections import Stragglers

BACKOFF_AFTER_ROUNDS: Final = 6
"""The slowest of equal members hardly misses so many in a row. Rounds in which a late update may still count are added."""
NEAR_MISS_SHARE: Final = 0.25
"""An update that is late by less than this part of its round is a near miss, which counts as that part of a miss. One often leads to the next."""
BACKOFF_AFTER_S: Final = 120.0
"""Where rounds are short, a brief stall misses many of them."""
MAX_DOUBLINGS: Final = 5

Instance = tuple[int, int]
"""(since, incarnation) of a Peer."""


def queue_length(previous_round: int, round_number: int, late_rounds: int = 0) -> int:
    """Return `Send.newest` for a member's update of round `round_number`, which follows one of round `previous_round`.

    After a rest it withdraws the updates that still wait for the uplink, since none of them can count.
    """
    return 1 if previous_round and round_number > previous_round + late_rounds + 1 else MAX_SPOOLED_IN_FLIGHT


class Straggler(Struct, omit_defaults=True):
    """A member that has missed a round since its last update that counted. Times are job time, in seconds."""

    first_missed_at: float = field(name="since")
    """Opening of the first round that it missed."""
    round: int = 0
    """The last round that it missed, or to which it was called while it rests."""
    missed_rounds: int = field(default=0, name="missed")
    near_misses: int = 0
    base_backoff_s: float | None = field(default=None, name="missed_s")
    """Time for which it had missed rounds when it began to rest, and the unit of its rests. None: it does not rest."""
    doublings: int = 0
    retry_at: float = field(default=0.0, name="due_at")
    """It is called to the first round that opens from then on."""
    called_at: float | None = None
    """Opening of `round`, while its update has not arrived."""
    tries: int = 0
    """Calls since it last rested or counted."""
    counts_late: bool = False
    departed_instance: Instance | None = field(default=None, name="left_as")
    """The instance that was last declared gone."""
    took_s: float = 0.0
    took_rounds: int = 0
    """These two of its last late update; 0: none has arrived."""

    @property
    def backoff_s(self) -> float:
        return (self.base_backoff_s or 0.0) * 2.0**self.doublings

    def is_too_slow_to_count(self, settings: Stragglers) -> bool:
        """Whether its updates do not count at its own pace either. With `late: accept`, only its first single calls show that."""
        has_failed = self.doublings > 1 or (self.took_s > 0 and not self.tries)
        return not self.counts_late and (has_failed or settings.late == "drop")


class StragglerBackoff(Struct, omit_defaults=True):
    """Members are named by their tasks."""

    stragglers: dict[str, Straggler] = field(default_factory=dict)
    round: int = 0
    opened_at: float = 0.0
    previous_round_s: float = field(default=0.0, name="previous_s")
    """Duration of the round before."""

    def __contains__(self, task: object) -> bool:
        """Whether the member is called to single rounds only."""
        return task in self.stragglers and self.stragglers[str(task)].base_backoff_s is not None

    def in_backoff(self, tasks: Collection[str]) -> list[str]:
        """Return those of these members that are called to single rounds only."""
        return [task for task in self.stragglers if task in self and task in tasks]

    def left_out(self, tasks: Collection[str]) -> list[str]:
        """Return those of these members that rest in the open round."""
        return [task for task in self.in_backoff(tasks) if self.stragglers[task].round != self.round]

    def open_round(self, round_number: int, now: float) -> None:
        self.round, self.opened_at, self.previous_round_s = round_number, now, now - self.opened_at

    def select(self, tasks: Iterable[str]) -> list[str]:
        """Return those of these members that take part in the open round; the caller must call them."""
        return [task for task in tasks if task not in self or self._retry_if_due(self.stragglers[task])]

    def _retry_if_due(self, straggler: Straggler) -> bool:
        if straggler.round != self.round and self.opened_at >= straggler.retry_at:
            if straggler.called_at is not None:  # no answer in a whole rest
                straggler.tries, straggler.counts_late = 0, False
            if not straggler.tries and not straggler.counts_late:
                straggler.doublings = min(straggler.doublings + 1, MAX_DOUBLINGS)
            self._record_call(straggler)
        return straggler.round == self.round

    def _record_call(self, straggler: Straggler) -> None:
        straggler.round, straggler.called_at, straggler.retry_at = (
            self.round,
            self.opened_at,
            self.opened_at + straggler.backoff_s,
        )
        straggler.tries += 1

    def recall(self, tasks: Collection[str]) -> list[str]:
        """The open round needs those of these members that rest; return them."""
        recalled = self.left_out(tasks)
        for task in recalled:
            self._record_call(self.stragglers[task])
        return recalled

    def expects_late_update(self, tasks: Collection[str], oldest_round: int) -> bool:
        """Whether one of these members works on an earlier round, from round `oldest_round` on."""
        return any(
            self.stragglers[task].called_at is not None and self.stragglers[task].round >= oldest_round
            for task in self.left_out(tasks)
        )

    def record_late_arrival(self, task: str, round_number: int, now: float) -> bool:
        """An update of that closed round has arrived; return whether it answers a resting member's call."""
        if task not in self and (
            round_number == self.round
            or (round_number == self.round - 1 and now - self.opened_at < NEAR_MISS_SHARE * self.previous_round_s)
        ):
            self.stragglers.setdefault(task, Straggler(self.opened_at)).near_misses += 1
        straggler = self.stragglers.get(task)
        if straggler is None or straggler.called_at is None or round_number != straggler.round:
            return False
        straggler.took_s, straggler.took_rounds, straggler.called_at = (
            now - straggler.called_at,
            self.round - round_number,
            None,
        )
        if straggler.tries == 1:
            straggler.retry_at = now
        else:
            straggler.retry_at, straggler.tries, straggler.counts_late = (
                now + max(straggler.backoff_s, straggler.took_s),
                0,
                False,
            )
        return True

    def record_late_count(self, task: str) -> None:
        if task not in self:
            return self.forget(task)
        straggler = self.stragglers[task]
        straggler.counts_late, straggler.doublings = True, 0
        if straggler.called_at is None:
            straggler.tries, straggler.retry_at = 0, 0.0
        else:
            straggler.tries = 1

    def forget(self, task: str) -> None:
        """The member's update has counted in time."""
        self.stragglers.pop(task, None)

    def on_left(self, peer: Peer) -> None:
        if peer.task in self.stragglers:
            self.stragglers[peer.task].departed_instance = (peer.since, peer.incarnation)

    def on_joined(self, peer: Peer) -> None:
        """A new instance begins anew: it may have crashed rather than been slow, and may be on another node."""
        if peer.task in self.stragglers and self.stragglers[peer.task].departed_instance != (
            peer.since,
            peer.incarnation,
        ):
            self.forget(peer.task)

    def record_miss(self, task: str, now: float, late_rounds: int = 0) -> None:
        """The member was called to the open round, which goes on without its update."""
        straggler = self.stragglers.setdefault(task, Straggler(self.opened_at))
        if task in self or straggler.round == self.round:
            return
        straggler.round, straggler.missed_rounds = self.round, straggler.missed_rounds + 1
        if (
            straggler.missed_rounds - (1 - NEAR_MISS_SHARE) * straggler.near_misses
            >= BACKOFF_AFTER_ROUNDS + late_rounds
            and now - straggler.first_missed_at >= BACKOFF_AFTER_S
        ):
            straggler.base_backoff_s = now - straggler.first_missed_at
            round_s = straggler.base_backoff_s / straggler.missed_rounds
            straggler.retry_at = (
                now + (late_rounds + 2) * round_s
            )  # the first call comes soon, because it empties the member's queue

    def status_note(
        self, live: Collection[str], nodes: Mapping[str, str], settings: Stragglers, may_accept_late: bool
    ) -> str:
        """Say who rests and what to change; '' if nobody does. nodes: by task. may_accept: the job allows `late: accept`."""
        slow = {
            nodes.get(task, task): self.stragglers[task]
            for task in self.in_backoff(live)
            if self.stragglers[task].is_too_slow_to_count(settings)
        }
        if not slow:
            return ""
        slowest = max(slow.values(), key=lambda straggler: straggler.took_s)
        subject = f"{format_list(sorted(slow))} {'rests' if len(slow) == 1 else 'rest'} and will be tried again"
        if settings.deadline_s is None and settings.quorum >= 1.0:
            return f"{subject}: the link breaks before an update gets through. Repair it, or add `compression` to make updates smaller"
        reason = f"an update takes {slowest.took_s:.0f} s and arrives" if slowest.took_s else "updates arrive"
        remedies = [
            *([_accept_late_advice(settings, slowest)] if may_accept_late else []),
            _wait_longer_advice(settings, slowest),
        ]
        return f"{subject}: {reason} too late to count. To learn from that data, {', or '.join(remedies)}, or add `compression` to make updates smaller"


def _accept_late_advice(settings: Stragglers, slowest: Straggler) -> str:
    """A round that expects a late update lasts until its deadline, and so longer than those that were measured."""
    rounds = (
        slowest.took_rounds
        if settings.deadline_s is None or settings.quorum < 1.0
        else math.ceil(slowest.took_s / settings.deadline_s)
    )
    needed_rounds = math.ceil(1.25 * rounds) + 1
    if settings.late == "accept":
        return f"raise `stragglers.late_rounds`{f' to {needed_rounds}' if needed_rounds > settings.late_rounds else ''}"
    return f"set `stragglers.late: accept`{f' with `late_rounds: {needed_rounds}`' if needed_rounds > settings.late_rounds else ''}"


def _wait_longer_advice(settings: Stragglers, slowest: Straggler) -> str:
    changes = ["set `stragglers.quorum: 1`"] if settings.quorum < 1.0 else []
    if settings.deadline_s is not None:
        needed_s = math.ceil(1.25 * slowest.took_s)
        changes.append(f"raise `stragglers.deadline_s`{f' to {needed_s}' if needed_s > settings.deadline_s else ''}")
    return f"{' and '.join(changes)} so that rounds wait longer"
