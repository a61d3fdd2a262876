"""The coordinator's timeouts and limits."""

from __future__ import annotations

from msgspec import Struct

from fog_common.wire.control.link_report import SLOW_HEARTBEAT_S


class Rules(Struct, frozen=True):
    """Waiting times and limits of the coordinator. Times are seconds."""

    heartbeat_s: float = 5.0
    """Time between two heartbeats of an agent."""
    grace_s: float = 5.0
    """A node is offline after three heartbeats plus this time of silence."""
    coalesce_s: float = 0.15
    """Changes within this time share one view."""
    pace_s: float = 0.0002
    """Time for each node between two runs of work that looks at all of them, so that its share of the processor does not grow with the fleet."""
    resend_s: float = 1.0
    """Shortest time between two identical Desired messages to a node."""
    sweep_s: float = 1.0
    """Time between two sweeps for silence and overdue moves."""
    move_after_s: float = 5.0
    """Absence of its node after which a movable task moves."""
    orphan_after_s: float = 60.0
    """Absence of its node after which a task begins anew elsewhere, if no copy of its state was ever made."""
    prepare_s: float = 300.0
    """Time for a node to start its worker and look at its data; a job with a quorum below 1 begins without a slower one."""
    return_s: float = 10.0
    """Absence of its node or worker up to which a task with data counts as live, at least (see live_workers.given_up_at); then rounds go on
    without it."""
    finish_s: float = 15.0
    """Longest time for a task with data on a draining node to finish its round (an agent waits drain_s, 20 s, after SIGTERM)."""
    cancel_s: float = 60.0
    """Longest wait of a cancelled job for the root to stop; the transfer of the model has no limit."""
    close_s: float = 2.0
    """Longest wait of a finished job for the last figures of its workers; more for a large job, see `final_report_wait_s`."""
    jobs_per_node: int = 1
    """Workers of a node at a time; further jobs wait in the queue."""
    keep_jobs: int = 200
    """Number of ended jobs that are remembered."""
    keep: int = 5
    """Number of the newest versions of a model that stay."""
    certificate_s: float = 365 * 86_400.0
    """Lifetime of the certificate of a node."""
    witnesses: int = 2
    """Nodes of a job beside the root's that are told its whole table, for a coordinator that has lost its state."""
    inline_rows: int = 16
    """A table with more rows travels as a compressed delta."""

    @property
    def offline_after_s(self) -> float:
        """Silence after which a node is offline."""
        return 3 * self.heartbeat_s + self.grace_s

    @property
    def slow_heartbeat_s(self) -> float:
        """Time between two heartbeats of a metered node that neither trains nor downloads."""
        return max(self.heartbeat_s, SLOW_HEARTBEAT_S)

    @property
    def slow_offline_after_s(self) -> float:
        return 3 * self.slow_heartbeat_s + self.grace_s

    def coalesce_delay_s(self, nodes: int) -> float:
        """Time for which changes are gathered before a look at so many nodes."""
        return max(self.coalesce_s, nodes * self.pace_s)

    def final_report_wait_s(self, nodes: int) -> float:
        """Longest wait of an ended job for the last figures of so many workers."""
        return max(self.close_s, 20 * nodes * self.pace_s)
