"""The schema of the agent's configuration file, and the functions that read it.

The agent reaches the coordinator through an MQTT broker, and starts one worker process for each job. An unknown key or
an invalid value raises a ConfigError that names the file, line and key. An example:

    node: pi-3
    tier: edge
    site: hall-2
    broker: {host: 10.0.0.5, username: pi-3, password_file: broker-password}
    datasets: {machines: /srv/machines}

Only `node` has no default. The docstring below each key describes its effect.
"""

from __future__ import annotations

import os
from collections.abc import Mapping
from contextlib import suppress
from pathlib import Path
from typing import Annotated, Final, Literal

from msgspec import Meta
from msgspec.structs import replace

from fog_agent.shared.http_config import HttpConfig
from fog_agent.shared.policy import Policy
from fog_agent.shared.source_config import SiteBroker, SourceConfig
from fog_agent.shared.source_paths import with_absolute_paths
from fog_common.bus.base import BrokerConfig
from fog_common.config import read
from fog_common.config.empty_keys import refuse_empty_keys
from fog_common.config.passwords import may_hold_password
from fog_common.energy.model import EnergyConfig
from fog_common.energy.sensors import check_reader
from fog_common.errors import ConfigError
from fog_common.identity.config import IdentityConfig
from fog_common.identity.pem_files import resolve_pem_paths
from fog_common.ids import Id
from fog_common.system.credentials import user_state_dir
from fog_common.wire.control.link_report import LinkKind
from fog_common.wire.facts import Link
from fog_common.wire.serving.deployment import Provider
from fog_common.wire.serving.sources import MAX_SOURCES
from fog_common.wire.types import PositiveRatio, StrictStruct, WaitSeconds

AllowedModule = Annotated[
    str,
    Meta(
        pattern=r"^[A-Za-z_][\w.]*(:[A-Za-z_]\w*)?(@[0-9a-f]{64})?\Z",
        description="package.module:Factory, optionally followed by @ and the SHA-256 of its file",
    ),
]
RESTRICTING_KEYS: Final = (
    "identity",
    *(f"policy.{key}" for key in ("operators", "jobs", "methods", "logs", "max_kbit", "day.*", "month.bytes")),
    *(f"policy.{key}" for key in ("*rows_to", "*rows_from", "activations_to", "secure_aggregation.*")),
)
"""The keys that restrict nothing if they are left out, and so must not be written without a value."""


class DeclaredLink(Link, frozen=True, forbid_unknown_fields=True):
    """A direct link to another node, as the configuration declares it."""


class AgentConfig(StrictStruct):
    node: Id
    """The node's name in the fleet, which is also its user name at the broker. It cannot be `coordinator`."""
    tier: Literal["thing", "edge", "fog", "cloud"] = "edge"
    """The node's tier, from the smallest machines (`thing`) up to `cloud`. If the coordinator has a record of the node,
    the tier in that record applies.
    """
    site: Id = "home"
    """The node's site. Nodes of one site share a local network, and `cloud` is the coordinator's site. It must match
    the site in the coordinator's record of the node, or the node receives nothing from the coordinator.
    """
    fleet: Id = "main"
    """The name of the fleet. It is part of every MQTT topic, so several fleets can share a broker."""
    broker: BrokerConfig = BrokerConfig()
    """How the agent and its workers connect to the MQTT broker."""
    identity: IdentityConfig | None = None
    """The node's certificate and key, as `fog-agent join` writes them. Without them the node cannot take part in sealed
    (end-to-end encrypted) jobs. With them it takes only sealed jobs, unless `broker.insecure` is set.
    """
    state_dir: str = ""
    """The folder for checkpoints, downloaded files, worker logs and locks. Each agent needs its own. If it is empty,
    the agent uses `$STATE_DIRECTORY`, which systemd sets, or else `~/.local/state/foglearn/NODE`.
    """
    datasets: dict[str, str] = {}
    """The node's data sets, as a map from name to local path. Every folder in `$FOGLEARN_DATA` is also a data set,
    named after the folder.
    """
    weights: dict[Id, str] = {}
    """Initial weights that a job may name in `model.weights`, as a map from name to safetensors file. Every
    `NAME.safetensors` in `$FOGLEARN_DATA` is available too. All nodes of a job need the same file, because any of them
    may have to run the job's aggregation server.
    """
    allow_models: tuple[AllowedModule, ...] = ()
    """The custom models, environments, Learners (training loops) and Strategies (aggregation rules) that a job may
    import on this node. `pkg.mod:Factory` allows one, and `pkg.mod` allows all that the module itself defines. Append
    `@` and the SHA-256 of the file to end the permission when the file changes.

    The module must be installed next to foglearn or be on the agent's `PYTHONPATH`. The agent's working directory is
    not searched.
    """
    policy: Policy = Policy()
    """Which jobs may run on this node, who may receive its samples, and how much it may use. The agent enforces the
    policy whatever the coordinator places here. A key that is left out allows everything, except `modules` (code
    shipped with jobs), `capture` (keeping inference requests) and `record` (recording a source). An empty list allows
    nothing. A restriction without a value, or with `null`, is refused.

    The names of operators, nodes and sites come from the coordinator, so the policy protects against jobs but not
    against a dishonest coordinator. Only `modules`, a privacy budget, and `capture.labellers` on a node with a
    certificate protect against both.
    """
    methods: tuple[str, ...] = ()
    """Learning methods from installed packages that a job may use on this node (entry points in the group
    `foglearn.methods`). The coordinator and fogctl must allow them too. The built-in methods are always allowed.
    """
    labels: dict[Id, Annotated[str, Meta(max_length=64)]] = {}
    """Free-form labels, such as `{room: "12"}`. A job can select nodes by them."""

    link: LinkKind = "normal"
    """Set `metered` if the link to the broker is paid by the byte. The node then sends a heartbeat only every 45 s
    unless it trains or downloads, and does not probe its link. `fogctl node set --link metered` does the same from the
    coordinator, but cannot undo this key.
    """
    links: dict[Id, DeclaredLink] = {}
    """Direct links to other nodes, by node name. Placement uses them instead of its estimate from the two nodes' links
    to the broker. Each entry describes the direction from this node to the other.
    """

    heartbeat_s: WaitSeconds = 5.0
    """Seconds between heartbeats. The interval varies by ±10 %, so that the nodes do not all send at once. The
    coordinator's `heartbeat_s` must be at least as long.
    """
    max_workers: Annotated[int, Meta(ge=1, le=256)] = 1
    """How many workers may run at a time. Each job needs one, and further jobs wait in the order of their arrival.
    Serving jobs do not count here, only towards `memory_mb`.
    """
    memory_mb: Annotated[int, Meta(ge=0)] = 0
    """The memory limit of all workers together, in MB. A job that needs more waits or is refused, and a worker that
    uses more is stopped. `0` means no limit.
    """
    sd_card: bool | None = None
    """Whether `state_dir` is on flash memory that wears out. Such a node is the last choice for replicas of other
    nodes' checkpoints. If this is left out, SD cards and eMMC are detected; set it for a USB stick, or in a container
    that hides the device.
    """
    duty: PositiveRatio = 1.0
    """The fraction of the time in which a worker may compute. The worker pauses after each computation, which leaves
    the machine free for other work.
    """
    shares_machine: bool = False
    """Set this if other agents run on the same machine, as in `fogctl demo`. Time spent waiting for a processor then
    does not make the node look slow, and predictions of a job's duration divide the cores among the agents.
    """
    link_probe_kb: Annotated[int, Meta(ge=0, le=256)] = 64
    """The size in KiB of the probes that measure the link's bandwidth. The node sends them to itself through the
    broker, once at start-up unless its link is metered, and when a transfer is stuck. `0` turns off these probes and
    the check of the broker's message size limit, so set `broker.max_payload_bytes` if the broker has one.
    """
    chunk_bytes: Annotated[int, Meta(ge=1024, le=262_144)] = 262_144
    """The largest chunk of a tensor in one MQTT message. The agent checks whether the broker delivers messages of this
    size, and halves it as needed, down to 4 KiB.
    """
    drain_s: Annotated[float, Meta(ge=0, le=86_400)] = 20.0
    """How many seconds the agent waits after SIGTERM for the coordinator to move the node's tasks (its parts of
    jobs), and for tasks with data to finish their round. systemd's `TimeoutStopSec` must be longer.
    """
    stop_s: WaitSeconds = 10.0
    """How many seconds a worker may take to exit before it is killed."""

    backend: Literal["torch", "standin"] = "torch"
    """What the workers compute with. `standin` learns nothing, and is for the tests in a checkout."""
    warm_spawner: bool = False
    """Keep a process that has already imported torch, and fork the workers that need torch from it. They start sooner
    and share its memory, but that memory stays in use between jobs. Restart the agent after upgrading torch or
    foglearn. This key cannot be combined with `spawner` or `worker_command`.
    """
    spawner: str = ""
    """The Unix socket of a warm spawner that several agents on one machine share. Start it with `python -m
    fog_agent.worker.spawner --socket PATH`. It exits when its standard input closes.
    """
    worker_command: tuple[str, ...] = ()
    """The command that starts a worker instead of `python -m fog_agent.worker`, for example to run it under `nice`. The
    agent appends `--fd N`. Each job then has a process of its own. This key cannot be combined with `spawner`.
    """
    http: HttpConfig = HttpConfig()
    """The HTTP server through which the models that this node serves answer requests."""
    energy: EnergyConfig = EnergyConfig()
    """How the node measures or models its energy use."""
    metrics: bool = True
    """Whether to measure load, memory, energy and the work of the workers, and report them in heartbeats. With `false`,
    heartbeats carry only the tasks, the counts of bytes and requests, and the speed of the node and its link, so
    placement and budgets of time and bytes still work. `metrics_port` and `policy.day.joules` need `true`.
    """
    metrics_port: Annotated[int, Meta(ge=0, le=65_535)] = 0
    """The port on 127.0.0.1 at which the agent serves this node's Prometheus metrics. The coordinator exports the same
    series, so do not add the two together. `0` turns it off.
    """
    log_level: Literal["DEBUG", "INFO", "WARNING", "ERROR"] = "INFO"
    """The lowest level of the messages that the agent and its workers log."""
    providers: tuple[Provider, ...] | None = None
    """The execution providers of ONNX Runtime with which this node serves models, in the order in which it tries them.
    The CPU is always the last resort, and `[cpu]` uses nothing else. Without this key the node tries those of
    `tensorrt`, `cuda` and `openvino` that its build of ONNX Runtime has. `fog-agent check` says which of them work.
    """
    sources: Annotated[dict[Id, SourceConfig], Meta(max_length=MAX_SOURCES)] = {}
    """The cameras and sensors that may feed a served model, by name. `fog-agent check` opens each of them. Relative
    paths here and under `brokers` start at the folder of the configuration file.
    """
    brokers: Annotated[dict[Id, SiteBroker], Meta(max_length=MAX_SOURCES)] = {}
    """The site's own MQTT brokers, by name. Sensors are read from them, and events are published on them."""

    def __post_init__(self) -> None:
        if self.node == "coordinator":
            raise ValueError("node: 'coordinator' is the coordinator's own name; choose another")
        if not self.metrics and self.metrics_port:
            raise ValueError("metrics_port: there is nothing to serve with `metrics: false`; leave one of them out")
        if not self.metrics and self.policy.day.joules is not None:
            raise ValueError("policy.day.joules: energy is not measured with `metrics: false`; leave one of them out")
        if not self.metrics and self.policy.training.needs_metrics:
            raise ValueError(
                "policy.training: heat, battery and latency are not measured with `metrics: false`; "
                "leave one of them out"
            )
        if self.spawner and self.worker_command:
            raise ValueError("worker_command: cannot be combined with `spawner`, which forks its own workers")
        if self.warm_spawner and (self.spawner or self.worker_command):
            raise ValueError(
                "warm_spawner: cannot be combined with `spawner` or `worker_command`; leave one of them out"
            )
        if self.providers is not None:
            has_duplicates = len(set(self.providers)) < len(self.providers)
            if not self.providers or "cpu" in self.providers[:-1] or has_duplicates:
                raise ValueError(
                    "providers: name one or more, each once, and `cpu` only as the last; "
                    "leave the key out to let the node choose"
                )
        for name, source in self.sources.items():
            if self.policy.alarms is not None and name in self.policy.privacy_budgets:
                raise ValueError(
                    f"policy.alarms: the source {name} has a privacy budget, and its scores would leave without noise; "
                    "leave one of them out"
                )
            for key in ("device", "video", "folder"):
                if not source.address and may_hold_password(getattr(source, key)):  # a path is shown in logs
                    raise ValueError(
                        f"sources.{name}.{key}: expected a path on this machine, got an address; "
                        "write a camera's address under `rtsp`, and mount a shared folder first"
                    )
            if source.device and not source.device.startswith("/"):
                raise ValueError(f"sources.{name}.device: expected a whole path, such as /dev/video0")
            if source.mqtt is not None and source.mqtt.broker not in self.brokers:
                raise ValueError(
                    f"sources.{name}.mqtt.broker: there is no broker {source.mqtt.broker}; add it under `brokers`"
                )
        check_reader(self.energy.reader)


def load_config(path: str | Path) -> AgentConfig:
    """Read a configuration file. A ConfigError names the file, line, key, value found and values allowed."""
    document = read(path)
    refuse_empty_keys(document, RESTRICTING_KEYS)
    config = resolve_pem_paths(document.to(AgentConfig), path)
    folder = Path(path).parent
    return replace(
        config,
        sources={name: with_absolute_paths(source, folder) for name, source in config.sources.items()},
        brokers={name: with_absolute_paths(broker, folder) for name, broker in config.brokers.items()},
    )


def require_utf8_path(path: str | Path, key: str) -> Path:
    """Return the path if it is valid UTF-8, which messages require, and otherwise raise ConfigError.

    `key` is the configuration key or environment variable that the error names.
    """
    try:
        os.fspath(path).encode()
    except UnicodeEncodeError:
        # The name is shown as a bytes literal without its leading b.
        raise ConfigError(
            f"{key}: the name {str(os.fsencode(path))[1:]} is not UTF-8; rename the folder or choose another"
        ) from None
    return Path(path)


def state_dir(config: AgentConfig, environ: Mapping[str, str] = os.environ) -> Path:
    """Return the agent's state folder, which may not exist yet. Raises ConfigError if its name is not UTF-8."""
    if config.state_dir:
        return require_utf8_path(Path(config.state_dir).expanduser(), "state_dir")
    if systemd_dirs := environ.get("STATE_DIRECTORY"):
        return require_utf8_path(systemd_dirs.split(":")[0], "STATE_DIRECTORY")
    return require_utf8_path(user_state_dir(environ) / config.node, "state_dir")


def datasets(config: AgentConfig, environ: Mapping[str, str] = os.environ) -> dict[str, str]:
    """Return the paths of the node's data sets by name.

    These are the folders in $FOGLEARN_DATA, overridden by the configured data sets. Raises ConfigError if a folder's
    name is not UTF-8.
    """
    folders: dict[str, str] = {}
    if root := environ.get("FOGLEARN_DATA"):
        with suppress(OSError):
            folders = dict(sorted((entry.name, entry.path) for entry in os.scandir(root) if entry.is_dir()))
        for path in folders.values():
            require_utf8_path(path, "FOGLEARN_DATA")
    return {**folders, **{name: str(Path(path).expanduser()) for name, path in config.datasets.items()}}
