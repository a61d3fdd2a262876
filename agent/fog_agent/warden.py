"""The node's policy at work: a reason for every job that may not run, and what the workers have used of this day's limits. Pure."""

from __future__ import annotations

from typing import Final

from fog_agent.policy import Policy
from fog_common.wire.messages import DesiredJob, WorkerState

DAY_S: Final = 86_400.0
MOST_WORKERS: Final = 1000
"""Workers whose last totals are remembered."""


class Warden:
    """Told of everything that counts, with the present time of one monotonic clock."""

    def __init__(self, node: str, policy: Policy) -> None:
        self._node, self._policy = node, policy
        self._used = {"bytes": 0.0, "joules": 0.0, "hours": 0.0}
        self._ends: float | None = None
        """End of the day that the first worker began."""
        self._since: float | None = None
        """Time up to which the hours are counted; None: no worker runs."""
        self._sent: dict[tuple[str, int], int] = {}
        self._joules: float | None = None

    def refusal(self, job: DesiredJob) -> str:
        return self._policy.refusal(self._node, job)

    def on_time(self, now: float, running: bool) -> None:
        """running: whether a worker has a process, from now on."""
        if self._since is not None:
            self._used["hours"] += (now - self._since) / 3600
        self._since = now if running else None
        if self._ends is not None and now >= self._ends:
            self._used, self._ends = dict.fromkeys(self._used, 0.0), None
        if running and self._ends is None:
            self._ends = now + DAY_S

    def on_worker(self, state: WorkerState) -> None:
        worker, total = (state.job, state.incarnation), state.sent.payload + state.received.payload
        self._used["bytes"] += max(0, total - self._sent.pop(worker, 0))
        self._sent[worker] = total
        if len(self._sent) > MOST_WORKERS:
            del self._sent[next(iter(self._sent))]

    def on_fetched(self, now: float, size_bytes: int) -> None:
        """Bytes of a job's file have come; they begin a day as a worker does."""
        self._used["bytes"] += size_bytes
        self._ends = self._ends or now + DAY_S

    def on_energy(self, joules: float) -> None:
        """joules: of the node since the agent began."""
        if self._joules is not None and self._since is not None:
            self._used["joules"] += max(0.0, joules - self._joules)
        self._joules = joules

    def spent(self) -> str:
        """The first limit of the day that is reached, for a person; '' if none is."""
        for name, used in self._used.items():
            limit = getattr(self._policy.day, name)
            if limit is not None and used >= limit * (1 - 1e-9):
                return f"this node has used its daily limit of {limit:g} {name} (policy.day in its agent's configuration)"
        return ""

    @property
    def renews_at(self) -> float:
        """When the next day begins."""
        return self._ends or 0.0

    def next_timer(self) -> float | None:
        """When the hours of the day are used up, if workers go on; None: never."""
        hours = self._policy.day.hours
        return None if hours is None or self._since is None or self.spent() else self._since + 3600 * max(0.0, hours - self._used["hours"])
