"""Frames between daemon and worker, carried by `pipe`."""

from __future__ import annotations

from typing import Final

from msgspec import Struct, field

from fog_agent.shared.capture_config import CapturePolicy
from fog_agent.shared.http_config import HttpConfig
from fog_agent.shared.module_trust import ModuleTrust
from fog_common.bus.base import BrokerConfig, LinkStats
from fog_common.energy.model import EnergyConfig, PowerModel
from fog_common.identity.config import IdentityConfig
from fog_common.privacy.budget import PrivacyBudget
from fog_common.wire.control.link_report import TransferState
from fog_common.wire.control.messages import DesiredJob, WorkerState
from fog_common.wire.data.consent import RowPolicies, Statistic

METERED_KEEPALIVE_S: Final = 60
EXIT_NEEDS_FULL_WORKER: Final = 4
"""Exit code of a light worker that cannot run a task which came later."""


class WorkerSetup(Struct, frozen=True, tag="setup"):
    """First frame to a worker: the facts and the configuration of its node."""

    node: str
    site: str
    tier: str
    fleet: str
    broker: BrokerConfig
    state_dir: str
    """Folder of the node's state; the worker uses {state_dir}/jobs/{job} and writes the node's speed."""
    job: str
    incarnation: int
    datasets: dict[str, str] = {}
    weights: dict[str, str] = {}
    allow_models: tuple[str, ...] = ()
    modules: ModuleTrust = ModuleTrust()
    methods: tuple[str, ...] = ()
    """Names of methods of installed packages that the worker may load."""
    chunk_bytes: int = 256 * 1024
    memory_bytes: int = 0
    """Memory that the node has for its workers; 0 = unknown."""
    rows: RowPolicies = RowPolicies()
    """With whom the node shares rows."""
    withhold: tuple[Statistic, ...] = ()
    """Figures about its rows that do not leave the node."""
    backend: str = "torch"
    """Op backend: torch, or `standin` (torch-free, for chaos tests)."""
    duty: float = 1.0
    """Fraction of the time in which the worker may compute."""
    shares_machine: bool = False
    """Other agents run on this machine."""
    metrics: bool = True
    """Count and measure for the reports; false: only bytes and requests, and the speed for placement."""
    power: PowerModel = EnergyConfig().power_model("edge")
    log_level: str = "INFO"
    http: HttpConfig | None = None
    """With the job's own port; None for a job that does not serve."""
    identity: IdentityConfig | None = None
    providers: tuple[str, ...] | None = None
    """Execution providers for serving; None: all that the runtime has."""
    sd_card: bool = False
    privacy_budgets: dict[str, PrivacyBudget] = {}
    capture: CapturePolicy = CapturePolicy()
    max_row_share: float | None = None


class Assign(Struct, frozen=True, tag="assign"):
    """Daemon -> worker: the job as the coordinator wants it on this node; repeated on every change."""

    desired: DesiredJob


class Throttle(Struct, frozen=True, tag="throttle"):
    """Daemon -> worker: train for this share of the time only."""

    duty: float = 1.0
    reason: str = field(default="", name="why")


class LinkLimits(Struct, frozen=True, tag="link"):
    """Daemon -> worker: how it may use the link."""

    metered: bool = False
    max_bytes_per_s: float | None = None
    """Of each worker that does not serve."""

    def keepalive_s(self, broker: BrokerConfig) -> int:
        """Return the keepalive of a connection that is mostly idle."""
        return max(broker.keepalive_s, METERED_KEEPALIVE_S) if self.metered else broker.keepalive_s


class Stop(Struct, frozen=True, tag="stop"):
    """Daemon -> worker: end now. The state on disk stays."""


class StateReport(Struct, frozen=True, tag="state"):
    """Worker -> daemon: a report. Sent on every change worth a heartbeat, and periodically. urgent: the daemon passes it on at once."""

    state: WorkerState
    urgent: bool = False
    link: LinkStats = LinkStats()
    """Of all connections that the worker has had."""
    transfers: tuple[TransferState, ...] = ()


Frame = WorkerSetup | Assign | Throttle | LinkLimits | Stop | StateReport
