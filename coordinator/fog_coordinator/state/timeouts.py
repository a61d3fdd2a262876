"""The coordinator's timeouts and limits.

A task with data is bound to its node, while the others can move.
"""

from __future__ import annotations

from msgspec import Struct

from fog_common.wire.control.link_report import SLOW_HEARTBEAT_S


class Rules(Struct, frozen=True):
    """The coordinator's timeouts and limits. All times are in seconds."""

    heartbeat_s: float = 5.0
    grace_s: float = 5.0
    """A node counts as offline once it has been silent for three heartbeats plus this time."""
    coalesce_s: float = 0.15
    """Changes within this time are gathered into one new view, that is, one version of a job's placement table."""
    pace_s: float = 0.0002
    """The delay per node before work that visits every node, such as updating a job's placement table.

    A larger fleet thus does such work less often, and does not take more of the CPU.
    """
    resend_s: float = 1.0
    """The shortest time before a node is again sent the same desired state, the list of what it should run."""
    sweep_s: float = 1.0
    """The time between two checks for silent nodes and overdue moves."""
    move_after_s: float = 5.0
    """How long a node must be absent before its movable tasks move."""
    orphan_after_s: float = 60.0
    """How long a node must be absent before a task whose state was never replicated restarts from scratch elsewhere."""
    prepare_s: float = 300.0
    """How long a node may take to start its worker and inspect its data.

    A job that does not need all of its nodes (a quorum below 1) then begins without it.
    """
    return_s: float = 10.0
    """The least time for which a task with data still counts as running while its node or worker is absent. After
    that, rounds continue without it. See `live_workers.grace_deadline`.
    """
    finish_s: float = 15.0
    """How long a task with data may take to finish its round while its node is drained (emptied of tasks). This fits
    within the 20 s that an agent waits by default after SIGTERM (its setting `drain_s`).
    """
    cancel_s: float = 60.0
    """How long a cancelled job waits for its root task to stop. The transfer of the model has no limit."""
    close_s: float = 2.0
    """How long a finished job waits for its workers' last metrics. Large jobs wait longer (`final_report_wait_s`)."""
    jobs_per_node: int = 1
    """How many workers a node runs at a time. Further jobs wait in the queue."""
    keep_jobs: int = 200
    """How many ended jobs are remembered."""
    keep: int = 5
    """How many of the newest versions of a model are kept."""
    certificate_s: float = 365 * 86_400.0
    """The lifetime of a node's certificate."""
    witnesses: int = 2
    """How many nodes besides the root's get a job's full table, from which a coordinator can recover lost state."""
    inline_rows: int = 16
    """A placement table with more rows than this is sent as a compressed delta."""

    @property
    def offline_after_s(self) -> float:
        """The silence after which a node counts as offline."""
        return 3 * self.heartbeat_s + self.grace_s

    @property
    def max_stall_s(self) -> float:
        """The longest that rounds wait for a node on a steady link, and the silence after which it counts as offline.

        It outlasts one lost heartbeat. With a sweep and a new view, the default stays below 15 s.
        """
        return max(2 * self.heartbeat_s, self.return_s) + 3.0

    @property
    def slow_heartbeat_s(self) -> float:
        """The time between two heartbeats of a node on a metered link that neither trains nor downloads."""
        return max(self.heartbeat_s, SLOW_HEARTBEAT_S)

    @property
    def slow_offline_after_s(self) -> float:
        return 3 * self.slow_heartbeat_s + self.grace_s

    def coalesce_delay_s(self, nodes: int) -> float:
        """Return how long to gather changes before work that visits this many nodes."""
        return max(self.coalesce_s, nodes * self.pace_s)

    def final_report_wait_s(self, nodes: int) -> float:
        """Return how long an ended job with this many nodes waits for its workers' last metrics.

        The wait grows with the job, by 4 s for each 1000 nodes at the default `pace_s`.
        """
        return max(self.close_s, 20 * nodes * self.pace_s)
