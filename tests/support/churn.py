"""Lets tasks leave and rejoin a job that runs in one thread, for tests of vertical federated learning.

A task is one participant of the job. The sources are the tasks with data, each of which holds its own features of the
same examples.
"""

from __future__ import annotations

from support.inline import InlineRun

MAX_EVENTS = 20_000
"""A run that takes this many events is taken to be stuck."""


class ChurningRun(InlineRun):
    """A run in which tasks leave and rejoin before given events."""

    def drive(self, churn_events: dict[int, tuple[str, bool]]) -> None:
        """Run the job to its end, and check that it succeeded.

        Args:
            churn_events: Maps the number of an event to what happens before it: (task, True) if the task leaves, and
                (task, False) if it rejoins. A task leaves only if it has a checkpoint to come back from.
        """
        count = 0
        sources = {name for name, peer in self.peers.items() if peer.slot >= 0}
        while self.finished is None:
            count += 1
            assert count < MAX_EVENTS, f"no end: {self.machines[self.root].waiting(self.now)}"
            if count in churn_events:
                task, leaves = churn_events[count]
                if leaves and task not in self.gone_tasks and task in self.records:
                    self.leave(task)
                elif not leaves and task in self.gone_tasks:
                    self.rejoin(task)
            # The job cannot go on without a task that has no data, nor without any source.
            gone_without_data = self.gone_tasks - sources
            if not self.queue and (gone_without_data or self.gone_tasks == sources):
                self.rejoin(min(gone_without_data or self.gone_tasks))
            self.step()
        assert self.finished.why == "", self.finished.why
