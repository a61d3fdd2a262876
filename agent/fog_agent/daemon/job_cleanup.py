"""The files that jobs leave on this node's disk, and when they are deleted. Pure."""

from __future__ import annotations

from collections.abc import Collection, Mapping
from typing import Final

from fog_agent.daemon.effects import Effect, Forget, SaveIncarnation, Say
from fog_common.wire.control.messages import DesiredJob

FORGET_S: Final = 3600.0
"""Seconds on one connection without a Desired that names a job, after which its remains on the disk are removed."""


class Remains:
    """A name's incarnation outlives the files of a removed job, so that no peer mistakes a new worker for one of that job."""

    def __init__(self, incarnations: dict[str, int], submitted: Mapping[str, float], effects: list[Effect]) -> None:
        """incarnations: job -> highest incarnation ever started here. submitted: job -> `submitted_at` of the one whose files are here."""
        self.incarnations = incarnations
        self._submitted = dict.fromkeys(incarnations, 0.0) | dict(submitted)  # 0: unknown, written by an earlier version
        self._effects = effects
        self._unwanted: dict[str, float] = {}
        """Job -> time since which no Desired names it."""
        self._removed: Mapping[str, float] = {}

    def next_timer(self) -> float | None:
        return min((since + FORGET_S for since in self._unwanted.values()), default=None)

    def on_desired(self, now: float, named: Collection[str], removed: Mapping[str, float]) -> None:
        """named: jobs that run here, are paused, or may still be adopted. removed: as in Desired."""
        self._unwanted = {name: self._unwanted.get(name, now) for name in self.incarnations if name not in named}
        self._removed = removed

    def on_disconnected(self) -> None:
        """Time without the broker does not count."""
        self._unwanted = {}

    def begin(self, job: DesiredJob, incarnation: int, needed: bool) -> None:
        """A worker is about to start; it must not find the Saves of another job of this name. needed: as in SaveIncarnation."""
        if self._submitted.get(job.job, 0.0) not in (0.0, job.submitted_at):
            self._delete(job.job, "a new job has its name")
        self.incarnations[job.job], self._submitted[job.job] = incarnation, job.submitted_at
        self._effects.append(SaveIncarnation(job.job, incarnation, job.submitted_at, needed))

    def delete_removed(self, running: Collection[str]) -> None:
        """running: jobs whose worker has not ended yet."""
        for name, submitted_at in self._removed.items():
            if name not in running and self._submitted.get(name) in (0.0, submitted_at):
                self._delete(name, "it was removed")

    def delete_unwanted(self, now: float, present: Collection[str]) -> None:
        """present: jobs with a slot. A Desired names a drained node until its successor has its Saves."""
        for name in [name for name, since in self._unwanted.items() if now >= since + FORGET_S]:
            del self._unwanted[name]
            if name not in present:
                del self.incarnations[name]
                self._delete(name, f"not assigned to this node for {FORGET_S:.0f} s")

    def _delete(self, name: str, why: str) -> None:
        self._submitted.pop(name, None)
        self._effects += [Forget(name), Say(f"forgotten job={name}: {why}")]
