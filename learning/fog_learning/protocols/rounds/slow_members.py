"""Backoff for stragglers, the members that are too slow for the rounds of their server or their cluster's aggregator.

A member is a trainer or a cluster that sends updates, and is identified by its task name. It enters backoff once none
of its updates has counted for BACKOFF_AFTER_ROUNDS rounds and BACKOFF_AFTER_S seconds. Status notes say that it
"rests". It is then only called (asked for an update) in occasional rounds, so that no newer model interrupts its
download and no updates queue up on its uplink. After such a call:

- If its update counts in that round, the backoff is over.
- If its update counts late, the member is called again at once, and so continues at its own pace.
- Otherwise it gets one more try, because the first may have queued behind older data. Then its backoff doubles.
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
"""Among equally fast members, one rarely misses this many rounds in a row. The job's `late_rounds` is added."""
NEAR_MISS_SHARE: Final = 0.25
"""An update that is late by less than this fraction of its round is a near miss.

It counts as only this fraction of a miss, because one near miss often causes the next.
"""
BACKOFF_AFTER_S: Final = 120.0
"""A minimum time is needed too, because a brief stall misses many rounds if they are short."""
MAX_DOUBLINGS: Final = 5
ADVICE_MARGIN: Final = 1.25
"""The factor by which a setting that is suggested to the user exceeds what the slowest update needed."""

Instance = tuple[int, int]
"""Identifies one run of a member, as `(Peer.since, Peer.incarnation)`. They change when it moves or restarts."""


def queue_length(previous_round: int, round_number: int, late_rounds: int = 0) -> int:
    """Return how many of a member's unacknowledged updates may stay queued when it sends that of `round_number`.

    `previous_round` is the round of its previous update, and `late_rounds` is how late an update may be and still
    count. After a backoff the result is 1, which withdraws the updates that still wait for the uplink, since none of
    them can count. Otherwise it is the general limit for unacknowledged messages.
    """
    has_skipped_rounds = previous_round and round_number > previous_round + late_rounds + 1
    return 1 if has_skipped_rounds else MAX_SPOOLED_IN_FLIGHT


class Straggler(Struct, omit_defaults=True):
    """A member that has missed a round since its last update that counted. Times are seconds on the job's clock."""

    first_missed_at: float = field(name="since")
    """When the first round that it missed opened."""
    round: int = 0
    """The last round that it missed, or to which it was called during backoff."""
    missed_rounds: int = field(default=0, name="missed")
    near_misses: int = 0
    base_backoff_s: float | None = field(default=None, name="missed_s")
    """How long it had been missing rounds when its backoff began, which `doublings` scales. None means no backoff."""
    doublings: int = 0
    retry_at: float = field(default=0.0, name="due_at")
    """It is called to the first round that opens at or after this time."""
    called_at: float | None = None
    """When `round` opened. It is None once the update has arrived."""
    tries: int = 0
    """The number of calls since it last waited out a backoff or had an update counted."""
    counts_late: bool = False
    """Whether its updates are being counted as late ones."""
    departed_instance: Instance | None = field(default=None, name="left_as")
    """The instance that was last declared gone."""
    took_s: float = 0.0
    """How long its last late update took, or 0 if none has arrived."""
    took_rounds: int = 0
    """The same in rounds."""

    @property
    def backoff_s(self) -> float:
        return (self.base_backoff_s or 0.0) * 2.0**self.doublings

    def is_too_slow_to_count(self, settings: Stragglers) -> bool:
        """Whether its updates do not count even at its own pace.

        If the job accepts late updates (`stragglers.late: accept`), that takes a few calls to find out.
        """
        # Its backoff has had to double again, or its last try was answered but did not count.
        has_failed = self.doublings > 1 or (self.took_s > 0 and not self.tries)
        return not self.counts_late and (has_failed or settings.late == "drop")


class StragglerBackoff(Struct, omit_defaults=True):
    """Tracks the members that miss rounds, by task name, and decides when those in backoff are called again."""

    stragglers: dict[str, Straggler] = field(default_factory=dict)
    round: int = 0
    opened_at: float = 0.0
    previous_round_s: float = field(default=0.0, name="previous_s")

    def __contains__(self, task: object) -> bool:
        return task in self.stragglers and self.stragglers[str(task)].base_backoff_s is not None

    def in_backoff(self, tasks: Collection[str]) -> list[str]:
        """Return those of these members that are in backoff."""
        return [task for task in self.stragglers if task in self and task in tasks]

    def left_out(self, tasks: Collection[str]) -> list[str]:
        """Return those of these members that are in backoff and were not called to the open round."""
        return [task for task in self.in_backoff(tasks) if self.stragglers[task].round != self.round]

    def open_round(self, round_number: int, now: float) -> None:
        self.round = round_number
        self.previous_round_s = now - self.opened_at
        self.opened_at = now

    def select(self, tasks: Iterable[str]) -> list[str]:
        """Return those of these members that take part in the open round. The caller must then call them."""
        return [task for task in tasks if task not in self or self._retry_if_due(self.stragglers[task])]

    def _retry_if_due(self, straggler: Straggler) -> bool:
        if straggler.round != self.round and self.opened_at >= straggler.retry_at:
            if straggler.called_at is not None:  # it did not answer during a full backoff
                straggler.tries = 0
                straggler.counts_late = False
            if not straggler.tries and not straggler.counts_late:
                straggler.doublings = min(straggler.doublings + 1, MAX_DOUBLINGS)
            self._record_call(straggler)
        return straggler.round == self.round

    def _record_call(self, straggler: Straggler) -> None:
        straggler.round = self.round
        straggler.called_at = self.opened_at
        straggler.retry_at = self.opened_at + straggler.backoff_s
        straggler.tries += 1

    def recall(self, tasks: Collection[str]) -> list[str]:
        """Bring those of these members that were left out into the open round, and return them."""
        recalled = self.left_out(tasks)
        for task in recalled:
            self._record_call(self.stragglers[task])
        return recalled

    def expects_late_update(self, tasks: Collection[str], oldest_round: int) -> bool:
        """Whether one of these members is still working on an earlier round that is `oldest_round` or newer."""
        return any(
            self.stragglers[task].called_at is not None and self.stragglers[task].round >= oldest_round
            for task in self.left_out(tasks)
        )

    def record_late_arrival(self, task: str, round_number: int, now: float) -> bool:
        """Record an update for a closed round, and return whether it answers a call made during backoff."""
        is_just_late = now - self.opened_at < NEAR_MISS_SHARE * self.previous_round_s
        is_near_miss = round_number == self.round or (round_number == self.round - 1 and is_just_late)
        if task not in self and is_near_miss:
            self.stragglers.setdefault(task, Straggler(self.opened_at)).near_misses += 1
        straggler = self.stragglers.get(task)
        if straggler is None or straggler.called_at is None or round_number != straggler.round:
            return False
        straggler.took_s = now - straggler.called_at
        straggler.took_rounds = self.round - round_number
        straggler.called_at = None
        # After its first try it gets another at once. After a later one it waits out its backoff.
        if straggler.tries == 1:
            straggler.retry_at = now
        else:
            straggler.retry_at = now + max(straggler.backoff_s, straggler.took_s)
            straggler.tries = 0
            straggler.counts_late = False
        return True

    def record_late_count(self, task: str) -> None:
        """Record that a late update of the member was included in a round's model."""
        if task not in self:
            self.forget(task)
            return
        straggler = self.stragglers[task]
        straggler.counts_late = True
        straggler.doublings = 0
        if straggler.called_at is None:
            straggler.tries = 0
            straggler.retry_at = 0.0
        else:
            straggler.tries = 1

    def forget(self, task: str) -> None:
        """Clear a member's record, as when its update has counted in time."""
        self.stragglers.pop(task, None)

    def on_left(self, peer: Peer) -> None:
        if peer.task in self.stragglers:
            self.stragglers[peer.task].departed_instance = (peer.since, peer.incarnation)

    def on_joined(self, peer: Peer) -> None:
        """Clear the record of a member that has restarted. It may have crashed rather than been slow, or have moved."""
        straggler = self.stragglers.get(peer.task)
        if straggler and straggler.departed_instance != (peer.since, peer.incarnation):
            self.forget(peer.task)

    def record_miss(self, task: str, now: float, late_rounds: int = 0) -> None:
        """Record that the open round goes on without a called member's update, and start its backoff if that is due."""
        straggler = self.stragglers.setdefault(task, Straggler(self.opened_at))
        if task in self or straggler.round == self.round:
            return
        straggler.round = self.round
        straggler.missed_rounds += 1
        weighted_misses = straggler.missed_rounds - (1 - NEAR_MISS_SHARE) * straggler.near_misses
        if weighted_misses >= BACKOFF_AFTER_ROUNDS + late_rounds and now - straggler.first_missed_at >= BACKOFF_AFTER_S:
            straggler.base_backoff_s = now - straggler.first_missed_at
            round_s = straggler.base_backoff_s / straggler.missed_rounds
            # The first call comes soon, because it empties the member's queue.
            straggler.retry_at = now + (late_rounds + 2) * round_s

    def status_note(
        self, live: Collection[str], nodes: Mapping[str, str], settings: Stragglers, may_accept_late: bool
    ) -> str:
        """Tell the user which nodes are in backoff and what to change. The text is empty if there are none.

        `nodes` maps tasks to nodes. `may_accept_late` says whether the job could use `late: accept`.
        """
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
            return (
                f"{subject}: the link breaks before an update gets through. "
                "Repair it, or add `compression` to make updates smaller"
            )
        reason = f"an update takes {slowest.took_s:.0f} s and arrives" if slowest.took_s else "updates arrive"
        remedies = [_accept_late_advice(settings, slowest)] if may_accept_late else []
        remedies.append(_wait_longer_advice(settings, slowest))
        return (
            f"{subject}: {reason} too late to count. To learn from that data, {', or '.join(remedies)}, "
            "or add `compression` to make updates smaller"
        )


def _accept_late_advice(settings: Stragglers, slowest: Straggler) -> str:
    """Advise on `late_rounds`, given that a round which expects a late update lasts until its deadline."""
    if settings.deadline_s is None or settings.quorum < 1.0:
        rounds = slowest.took_rounds
    else:
        rounds = math.ceil(slowest.took_s / settings.deadline_s)
    needed_rounds = math.ceil(ADVICE_MARGIN * rounds) + 1
    needs_more_rounds = needed_rounds > settings.late_rounds
    if settings.late == "accept":
        target = f" to {needed_rounds}" if needs_more_rounds else ""
        return f"raise `stragglers.late_rounds`{target}"
    extra_setting = f" with `late_rounds: {needed_rounds}`" if needs_more_rounds else ""
    return f"set `stragglers.late: accept`{extra_setting}"


def _wait_longer_advice(settings: Stragglers, slowest: Straggler) -> str:
    changes = ["set `stragglers.quorum: 1`"] if settings.quorum < 1.0 else []
    if settings.deadline_s is not None:
        needed_s = math.ceil(ADVICE_MARGIN * slowest.took_s)
        target = f" to {needed_s}" if needed_s > settings.deadline_s else ""
        changes.append(f"raise `stragglers.deadline_s`{target}")
    return f"{' and '.join(changes)} so that rounds wait longer"
