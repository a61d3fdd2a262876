"""The frames (messages) between a node's daemon and a worker.

They travel over a Unix socket; see `pipe` for the encoding. The worker sends `StateReport`, `AlarmUpdate` and
`ExampleAnswer`, and the daemon sends all others.
"""

from __future__ import annotations

from typing import Final

from msgspec import Struct

from fog_agent.shared.alarm_clock import AlarmClock
from fog_agent.shared.alarm_policy import AlarmPolicy
from fog_agent.shared.capture_config import CapturePolicy
from fog_agent.shared.http_config import HttpConfig
from fog_agent.shared.module_trust import ModuleTrust
from fog_agent.shared.record_policy import RecordPolicy
from fog_agent.shared.source_config import SiteBroker, SourceConfig
from fog_common.bus.base import BrokerConfig, LinkStats
from fog_common.energy.model import EnergyConfig, PowerModel
from fog_common.identity.config import IdentityConfig
from fog_common.privacy.budget import PrivacyBudget
from fog_common.wire.control.link_report import TransferState
from fog_common.wire.control.messages import DesiredJob, WorkerState
from fog_common.wire.data.baselines import MachinePlace
from fog_common.wire.data.consent import RowPolicies, Statistic
from fog_common.wire.data.examples import ExampleAnswer, ExampleQuery
from fog_common.wire.serving.alarms import Episode, SignedSettings, WatchReport

METERED_KEEPALIVE_S: Final = 60
EXIT_NEEDS_FULL_WORKER: Final = 4
"""The exit code of a worker that was started without torch, and was later assigned work that needs torch."""
BUSY_FLAG_BYTES: Final = 2
"""A worker in the shared process has a flag for each of its two threads for ops, which the daemon reads after a crash."""


class WorkerSetup(Struct, frozen=True, tag="setup"):
    """The first frame to a worker, which describes the node. Most fields come from the daemon's `AgentConfig`."""

    node: str
    site: str
    """The group of nodes with which this one shares a local network."""
    tier: str
    """The node's class, from `thing` (the smallest) through `edge` and `fog` to `cloud`."""
    fleet: str
    """The name that the node shares with its coordinator and that coordinator's other nodes."""
    broker: BrokerConfig
    state_dir: str
    """The node's state folder. The worker uses `jobs/JOB` in it, and also stores the node's measured speed there."""
    job: str
    incarnation: int
    """The start number of this worker, by which peers tell it from the job's earlier workers on this node."""
    datasets: dict[str, str] = {}
    """The path of each of the node's data sets, by name."""
    weights: dict[str, str] = {}
    """The path of each file of initial weights that a job may ask for, by name."""
    allow_models: tuple[str, ...] = ()
    """The installed user code that the job may import."""
    modules: ModuleTrust = ModuleTrust()
    """The signers and digests that the node trusts for user code that comes from the coordinator."""
    methods: tuple[str, ...] = ()
    """The learning methods from installed packages that the worker may load."""
    chunk_bytes: int = 256 * 1024
    """The largest piece of a tensor in one MQTT message."""
    memory_bytes: int = 0
    """The memory that the node has for its workers, or 0 if it is unknown."""
    rows: RowPolicies = RowPolicies()
    """The nodes with which this node may exchange data samples."""
    withhold: tuple[Statistic, ...] = ()
    """The statistics of its data that must not leave the node."""
    backend: str = "torch"
    """What the worker computes with: `torch`, or `standin`, a fake for tests that needs no torch."""
    duty: float = 1.0
    """The fraction of the time in which the worker may compute."""
    shares_machine: bool = False
    """Whether other agents run on this machine."""
    metrics: bool = True
    """Whether to collect all metrics. If not, only bytes, requests and the node's computing speed are reported."""
    power: PowerModel = EnergyConfig().power_model("edge")
    log_level: str = "INFO"
    http: HttpConfig | None = None
    """The HTTP settings with the job's own port, or None if the job takes no requests here."""
    identity: IdentityConfig | None = None
    """The files of the node's certificate and key, for end-to-end encryption."""
    providers: tuple[str, ...] | None = None
    """The ONNX Runtime execution providers for serving, or None to try those that are available."""
    sd_card: bool = False
    """Whether `state_dir` is on flash memory that wears out."""
    privacy_budgets: dict[str, PrivacyBudget] = {}
    """The differential privacy budget of each data set, for all jobs together."""
    capture: CapturePolicy = CapturePolicy()
    """Which inference requests the node may keep, to be labelled and trained on."""
    max_row_share: float | None = None
    """The largest share of the examples in a secure aggregate that may come from this node, or None for no limit."""
    sources: dict[str, SourceConfig] = {}
    brokers: dict[str, SiteBroker] = {}
    ledger_names: dict[str, str] = {}
    """The source of each recorded data set, whose privacy ledger it shares."""
    alarms: AlarmPolicy | None = None
    alarm_clock: AlarmClock = AlarmClock()
    record: RecordPolicy = RecordPolicy()

    def machine_place(self, source: str, is_only_source: bool = True) -> MachinePlace:
        config = self.sources.get(source)
        machine, names_machines = (config.machine, config.names_machines) if config else ("", False)
        return MachinePlace(self.node, self.site, source, machine, names_machines, is_only_source)


class Assign(Struct, frozen=True, tag="assign"):
    """Tells a worker how the coordinator wants its job to run on this node. It is sent again on every change."""

    desired: DesiredJob


class Throttle(Struct, frozen=True, tag="throttle"):
    """Tells a worker to train for only the fraction `duty` of the time."""

    duty: float = 1.0
    reason: str = ""


class LinkLimits(Struct, frozen=True, tag="link"):
    """Tells a worker how it may use the node's link."""

    metered: bool = False
    """Whether the link is paid by the byte."""
    max_bytes_per_s: float | None = None
    """The rate limit of each worker that does not serve a model, or None if there is none."""

    def keepalive_s(self, broker: BrokerConfig) -> int:
        """Return the keepalive of a connection that is mostly idle."""
        return max(broker.keepalive_s, METERED_KEEPALIVE_S) if self.metered else broker.keepalive_s


class OtherWorkers(Struct, frozen=True, tag="others"):
    """Tells a worker the processes with which it shares the agent's `memory_mb`."""

    pids: tuple[int, ...] = ()


class Stop(Struct, frozen=True, tag="stop"):
    """Tells a worker to exit now. Its state on disk is kept."""


class StateReport(Struct, frozen=True, tag="state"):
    """A worker's report to the daemon, sent periodically and on every change that is worth a heartbeat.

    The daemon forwards an `urgent` report to the coordinator at once.
    """

    state: WorkerState
    urgent: bool = False
    link: LinkStats = LinkStats()
    """The statistics of all connections that the worker has had."""
    transfers: tuple[TransferState, ...] = ()


class AlarmUpdate(Struct, frozen=True, tag="alarms"):
    """A worker's machines, and the episodes that have changed since its last update, in steady time."""

    worker: WatchReport
    episodes: tuple[Episode, ...] = ()
    problem: str = ""


Frame = (
    WorkerSetup
    | AlarmUpdate
    | AlarmClock
    | SignedSettings
    | Assign
    | Throttle
    | LinkLimits
    | OtherWorkers
    | Stop
    | StateReport
    | ExampleQuery
    | ExampleAnswer
)
