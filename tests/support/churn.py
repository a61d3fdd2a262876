"""Tasks of one model over several sources that die and come back while they run in one thread."""

from __future__ import annotations

from support.inline import InlineRun

MAX_EVENTS = 20_000
"""Events."""


class ChurningRun(InlineRun):
    """See `drive`."""

    def drive(self, churn_events: dict[int, tuple[str, bool]]) -> None:
        """Run to the end. acts: number of the event before which something happens -> (task, it leaves; otherwise it comes back)."""
        count, sources = 0, {name for name, peer in self.peers.items() if peer.slot >= 0}
        while self.finished is None:
            count += 1
            assert count < MAX_EVENTS, f"no end: {self.machines[self.root].waiting(self.now)}"
            if count in churn_events:
                task, leaves = churn_events[count]
                if leaves and task not in self.gone_tasks and task in self.records:
                    self.leave(task)
                elif not leaves and task in self.gone_tasks:
                    self.rejoin(task)
            if not self.queue and (self.gone_tasks - sources or self.gone_tasks == sources):
                self.rejoin(min(self.gone_tasks - sources or self.gone_tasks))  # the job cannot go on without it
            self.step()
        assert self.finished.why == "", self.finished.why
