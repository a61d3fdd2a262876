"""Runs a complete fleet on this machine, for `fogctl demo`, benchmarks, fault injection and tests.

The MQTT broker, the coordinator and the agents (one daemon per node, which starts a worker process for each job) are
real processes. Each is tied to this process (see fog_common.system.die_with_parent), so none is left running even after
kill -9.
"""

from __future__ import annotations

import contextlib
import json
import math
import os
import resource
import shutil
import signal
import subprocess
import sys
import time
from collections.abc import Callable, Mapping
from pathlib import Path
from typing import Any, Final, Self

import msgspec
import psutil

from fog_agent.daemon.supervised_job import exit_reason
from fog_common.bus.base import BrokerConfig
from fog_common.cli.extras import require_extra
from fog_common.crypto.code_signing import public_key_line
from fog_common.errors import ConfigError, JobFailed, TimedOut, Unreachable
from fog_common.identity.config import IdentityConfig
from fog_common.identity.interfaces import HolderKind
from fog_common.ids import CLOUD_SITE, COORDINATOR, is_id
from fog_common.system.child_start import start_child
from fog_common.system.logs import last_lines
from fog_common.system.ports import free_port
from fog_common.wire.api.requests import ListNodes
from fog_common.wire.api.states import ONLINE
from foglearn.client import Client
from foglearn.fleet import mosquitto
from foglearn.fleet.broker import Broker
from foglearn.fleet.identities import Identities
from foglearn.fleet.traffic_counter import TrafficCounter
from foglearn.keys import read_key, write_new_key
from foglearn.long_work import Log
from foglearn.settings import Settings

CLOUD_NODE: Final = "cloud-1"
LOG_TAIL_LINES: Final = 3
"""The number of log lines that are shown for a process that exited unexpectedly."""
BROKER_BASE_OPEN_FILES: Final = 20
"""The file descriptors that a broker needs besides the two connections of each node (the agent's and its worker's)."""
MIN_FREE_BYTES: Final = 1_000_000
"""Free space below which a disk counts as full."""
LOG_INTERVAL_S: Final = 10.0
"""Seconds between two progress messages during a slow start."""


class LocalFleet:
    """The processes of a fleet on this machine, as a context manager.

    Entering starts the brokers, the spawner, the coordinator, one cloud agent and `agents` other agents, in that order.
    The spawner is a process that imports torch once and forks the workers. Entering does not wait for the nodes to come
    online, which `wait_for_nodes` does. Leaving kills all processes, and so does a failed start.

    All configuration, state and logs are kept in `folder`, so a process that is killed and started again finds its
    state. A process that exits unexpectedly is not restarted, and `check_alive` reports it.
    """

    def __init__(
        self,
        folder: Path,
        agents: int,
        *,
        broker: str = "auto",
        backend: str = "torch",
        fleet: str = "main",
        agent_options: Mapping[str, Any] | None = None,
        coordinator_options: Mapping[str, Any] | None = None,
        log_level: str = "WARNING",
        start_agents: bool = True,
        metrics: bool = True,
        sites: int = 0,
        bridge_port: Callable[[str, int], int] = lambda site, port: port,
        broker_lines: str = "",
        sealed: bool = False,
        port: int = 0,
    ) -> None:
        """Describe the fleet without starting it.

        Args:
            agents: The number of edge nodes, named agent-1 and so on. There is also one cloud node.
            broker: "mosquitto", "embedded" (a pure Python broker) or "auto".
            backend: What the workers compute with. Tests use "standin", which needs no torch.
            metrics: Whether the coordinator serves metrics on a free local port, at `metrics_url`.
            sites: The number of sites, named site-1 and so on. Each has a mosquitto that is bridged to
                the cloud's broker, and the agents are assigned to them round-robin. With 0, there is a single broker.
            bridge_port: Given a site and the cloud broker's port, returns the port that the site's bridge connects to,
                such as that of a proxy.
            broker_lines: Extra lines for the configuration of the cloud's mosquitto.
            sealed: Whether all parties get certificates from a CA in the folder, so that jobs are encrypted end to end.
            port: The port of the cloud's broker, or 0 for a free one.
        """
        self.folder = folder
        self.fleet = fleet
        self.agents = [f"agent-{number}" for number in range(1, agents + 1)]
        self.processes: dict[str, subprocess.Popen[bytes]] = {}
        self._broker_kind = broker
        self._broker_port = port
        self._broker_lines = broker_lines
        self._backend = backend
        self._agent_options = dict(agent_options or {})
        self._coordinator_options = dict(coordinator_options or {})
        self._log_level = log_level
        self._start_agents = start_agents
        self.broker: Broker | None = None
        """The cloud's broker. In a fleet without sites, it is the only one."""
        self.sites = [f"site-{number}" for number in range(1, sites + 1)]
        self._bridge_port = bridge_port
        self.site_brokers: dict[str, Broker] = {}
        self.traffic_counters: dict[str, TrafficCounter] = {}
        """The traffic counter of each broker, keyed by its site or `cloud`. It is empty in a fleet without sites."""
        self.identities = Identities(folder / "keys", fleet) if sealed else None
        self.signing_key = folder / "signing.pem"
        """The key with which clients sign the code that they submit.

        Agents trust it, unless their options list other trusted signers in `policy.modules`.
        """
        self.metrics_port = free_port() if metrics else 0
        self.on_agent_exit: Callable[[str, str], None] | None = None
        """If set, `check_alive` calls it once with the name of an agent that has exited and the reason, and goes on."""

    def __enter__(self) -> Self:
        require_extra("demo", "sqlalchemy", purpose="a fleet on this machine")
        raise_open_file_limit(2 * (len(self.agents) + 1) + BROKER_BASE_OPEN_FILES)
        self.folder.mkdir(parents=True, exist_ok=True)
        if not self.signing_key.exists():
            write_new_key(self.signing_key)
        try:
            self.broker = self._start_broker("mosquitto" if self.sites else self._broker_kind, self._broker_port)
            self._start_sites()
            if self._uses_spawner():
                self.start_spawner()
            self.start_coordinator()
            if self._start_agents:
                for node in (CLOUD_NODE, *self.agents):
                    self.start_agent(node)
        except BaseException:
            self.close()
            raise
        return self

    def __exit__(self, *error: object) -> None:
        self.close()

    def close(self) -> None:
        """End all processes of the fleet. Idempotent."""
        for name in sorted(self.processes, key=lambda name: name == "spawner"):  # that one goes last
            self.kill(name)
        for counter in self.traffic_counters.values():
            counter.close()
        self.traffic_counters.clear()
        for broker in self.site_brokers.values():
            broker.stop()
        self.site_brokers.clear()
        if self.broker is not None:
            self.broker.stop()
            self.broker = None

    # -- parts -----------------------------------------------------------------------------

    @property
    def broker_config(self) -> BrokerConfig:
        assert self.broker is not None, "the fleet is not started"
        return BrokerConfig(host=self.broker.host, port=self.broker.port)

    def site_of(self, node: str) -> str:
        if node == CLOUD_NODE:
            return CLOUD_SITE
        if self.sites and node in self.agents:
            return self.sites[self.agents.index(node) % len(self.sites)]
        return "home"

    def tier_of(self, node: str) -> str:
        return "cloud" if node == CLOUD_NODE else "edge"

    def tiers_and_sites(self) -> dict[str, tuple[str, str]]:
        """Return the tier and the site of every node, whether or not it has been started."""
        return {node: (self.tier_of(node), self.site_of(node)) for node in (CLOUD_NODE, *self.agents)}

    def _start_sites(self) -> None:
        cloud_broker = self.broker_config
        if not self.sites:
            return
        self.traffic_counters[CLOUD_SITE] = TrafficCounter(self.fleet, cloud_broker, CLOUD_SITE)
        for site in self.sites:
            config = mosquitto.bridge_config(site, f"{cloud_broker.host}:{self._bridge_port(site, cloud_broker.port)}")
            broker = Broker.start("mosquitto", config=config, log=self.folder / f"broker-{site}.log")
            self.site_brokers[site] = broker
            self.traffic_counters[site] = TrafficCounter(
                self.fleet, BrokerConfig(host=broker.host, port=broker.port), site
            )

    def traffic(self) -> dict[str, Any]:
        """Return the bytes through each broker, and those of a site's own traffic that were seen at another."""
        return {
            "broker_bytes": {name: dict(counter.bytes) for name, counter in self.traffic_counters.items()},
            "stray_bytes": sum(counter.stray_bytes for counter in self.traffic_counters.values()),
        }

    def restart_broker(self) -> None:
        """Kill the cloud's broker if it is running, and start it again on the same port."""
        assert self.broker is not None, "the fleet is not started"
        kind, port = self.broker.kind, self.broker.port
        self.broker.kill()
        self.broker.stop()
        self.broker = self._start_broker(kind, port)

    def _start_broker(self, kind: str, port: int = 0) -> Broker:
        """Start the cloud's broker. `kind` is auto, mosquitto or embedded, and port 0 picks a free port."""
        broker_kind: Any = None if kind == "auto" else kind
        return Broker.start(broker_kind, port, self._broker_lines, log=self.folder / "broker.log")

    def client(self, timeout_s: float = 10.0) -> Client:
        return Client(self._settings, timeout_s=timeout_s)

    def client_without_timeout(self, log: Log) -> Client:
        """Return a client that waits as long as all processes of the fleet are alive, however slow the machine is.

        Its requests raise JobFailed if a process exits. `log` receives a periodic message while the coordinator is
        silent.
        """
        throttled_log = _throttled(log)

        def watchdog(silent_s: float) -> None:
            self.check_alive()
            if silent_s >= LOG_INTERVAL_S:
                throttled_log(
                    f"no answer from the coordinator for {silent_s:.0f} s; "
                    f"its process is still running{self._disk_full_hint()}"
                )

        return Client(self._settings, timeout_s=math.inf, watchdog=watchdog)

    @property
    def _settings(self) -> Settings:
        identity = self._identity("operator", "operator")
        return Settings(
            fleet=self.fleet, broker=self.broker_config, identity=identity, signing_key=str(self.signing_key)
        )

    def _identity(self, name: str, kind: HolderKind) -> IdentityConfig | None:
        return self.identities.issue(name, kind) if self.identities is not None else None

    def start_coordinator(self, **options: Any) -> None:
        """Start the coordinator. `options` overrides keys of its configuration for this start only."""
        config: dict[str, Any] = {
            "broker": self._broker_section(),
            "identity": self._identity(COORDINATOR, "coordinator"),
            "ca_key": str(self.identities.ca_key) if self.identities is not None else "",
            "fleet": self.fleet,
            "state_dir": str(self.folder / "coordinator"),
            "log_level": self._log_level,
            "metrics": {"port": self.metrics_port},
            **self._coordinator_options,
            **options,
        }
        config_file = str(self._write_config("coordinator", config))
        self.spawn("coordinator", [sys.executable, "-m", "fog_coordinator.shell.app", "run", "--config", config_file])

    def _uses_spawner(self) -> bool:
        """Whether the fleet has a spawner, which is worthwhile only for workers that import torch."""
        return self._backend == "torch"

    def start_spawner(self) -> None:
        """Start the process that has imported torch and forks the workers."""
        (self.folder / "spawner.log").unlink(missing_ok=True)  # `wait_for_nodes` looks for the new one's "ready"
        self.spawn(
            "spawner",
            [sys.executable, "-m", "fog_agent.worker.spawner", "--socket", str(self._spawner_socket)],
            stdin=subprocess.PIPE,  # it exits when its standard input closes
        )

    def start_agent(self, node: str, **options: Any) -> None:
        """Start a node's agent. `options` overrides configuration keys for this agent only."""
        config: dict[str, Any] = {
            "node": node,
            "tier": self.tier_of(node),
            "site": self.site_of(node),
            "fleet": self.fleet,
            "broker": self._broker_section(self.site_of(node)),
            "identity": self._identity(node, "node"),
            "state_dir": str(self.folder / node),
            "backend": self._backend,
            "heartbeat_s": 2.0,
            "drain_s": 20.0,  # how long it waits after SIGTERM for its work to move to other nodes
            "log_level": self._log_level,
            "shares_machine": True,
            "http": {"port": 0},
            "energy": {"reader": "model"},  # estimate it, since a real meter would count all agents for each of them
        }
        if self._uses_spawner():
            config["spawner"] = str(self._spawner_socket)
        config |= self._agent_options | options
        if data := os.environ.get("FOGLEARN_DATA"):
            # The subfolder DATASET/NODE stands in for the part of a data set that is on that node's own disk.
            folders = Path(data).expanduser().absolute().glob(f"*/{node}")
            node_datasets = {folder.parent.name: str(folder) for folder in folders if is_id(folder.parent.name)}
            config["datasets"] = {**node_datasets, **config.get("datasets", {})}
        config["policy"] = {
            "modules": {"keys": [public_key_line(read_key(self.signing_key))]},
            **msgspec.to_builtins(config.get("policy", {})),
        }
        config_file = str(self._write_config(node, config))
        self.spawn(node, [sys.executable, "-m", "fog_agent.app", "run", "--config", config_file])

    @property
    def metrics_url(self) -> str:
        return f"http://127.0.0.1:{self.metrics_port}/metrics"

    @property
    def _spawner_socket(self) -> Path:
        return self.folder / "spawner.sock"

    def _broker_section(self, site: str = CLOUD_SITE) -> dict[str, Any]:
        """Return the `broker` section that names the site's broker, or the cloud's if the site has none."""
        broker = self.site_brokers.get(site) or self.broker_config
        return {"host": broker.host, "port": broker.port}

    def _write_config(self, name: str, config: dict[str, Any]) -> Path:
        path = self.folder / f"{name}.yaml"
        path.touch()
        path.chmod(0o600)  # an address under `notify` may hold a token
        given = {key: value for key, value in config.items() if value is not None}
        path.write_text(json.dumps(msgspec.to_builtins(given), indent=1) + "\n")  # JSON is YAML
        return path

    # -- processes -------------------------------------------------------------------------

    def spawn(self, name: str, command: list[str], stdin: int = subprocess.DEVNULL) -> None:
        env = {"OMP_NUM_THREADS": "1", "PYTHONUNBUFFERED": "1"}
        with open(self.folder / f"{name}.log", "ab") as log:
            self.processes[name] = start_child(command, env, log, stdin=stdin)

    def kill(self, name: str, signum: int = signal.SIGKILL, wait_s: float = 10.0) -> None:
        process = self.processes.pop(name)
        with contextlib.suppress(ProcessLookupError):
            process.send_signal(signum)
            process.send_signal(signal.SIGCONT)  # a suspended process must run to handle the signal
        try:
            process.wait(wait_s)
        except subprocess.TimeoutExpired:
            process.kill()
            process.wait()
        if process.stdin is not None:
            process.stdin.close()

    def workers_of(self, node: str) -> list[int]:
        """Return the process ids of a node's workers.

        These are the agent's children, except short-lived ones, and the spawner's forks that have files open in the
        node's state folder.
        """
        pids: list[int] = []
        with contextlib.suppress(psutil.NoSuchProcess):
            pids += [
                child.pid
                for child in psutil.Process(self.processes[node].pid).children(recursive=True)
                if not _is_short_lived(child)
            ]
        if "spawner" in self.processes:
            state_prefix = f"{self.folder / node}{os.sep}"
            with contextlib.suppress(psutil.NoSuchProcess):
                forks = psutil.Process(self.processes["spawner"].pid).children(recursive=True)
                pids += [
                    fork.pid for fork in forks if any(file.path.startswith(state_prefix) for file in _open_files(fork))
                ]
        return pids

    def log(self, name: str) -> str:
        path = self.folder / f"{name}.log"
        return path.read_text(errors="replace") if path.exists() else ""

    def worker_log(self, node: str, job: str) -> str:
        """Return the log of the job's workers on a node, or an empty string if there is none."""
        return self.log(f"{node}/logs/{job}")

    # -- waiting ---------------------------------------------------------------------------

    def check_alive(self) -> None:
        """Raise JobFailed if a process has exited unexpectedly, with its name, exit status and last log lines."""
        for name, process in list(self.processes.items()):
            if (code := process.poll()) is None:
                continue
            log_tail = last_lines(self.folder / f"{name}.log", LOG_TAIL_LINES)
            reason = f"{exit_reason(code, log_tail)}{self._disk_full_hint()}"
            if self.on_agent_exit is None or name not in self.tiers_and_sites():
                raise JobFailed(f"{name} ended: {reason}")
            del self.processes[name]
            self.on_agent_exit(name, reason)
        for broker in (self.broker, *self.site_brokers.values()):
            if broker is not None and not broker.running:
                raise JobFailed(f"{broker.name} ended{broker.log_tail}{self._disk_full_hint()}")

    def _disk_full_hint(self) -> str:
        """Return a suffix for a message if the disk is full, in which case a process cannot even log the reason."""
        if shutil.disk_usage(self.folder).free < MIN_FREE_BYTES:
            return f"; there is no room left on the disk of {self.folder}"
        return ""

    def wait_for_nodes(
        self, client: Client, count: int, timeout_s: float = 60.0, note: Log = lambda text: None
    ) -> None:
        """Wait until `count` nodes are online and the spawner is ready.

        `note` receives a periodic message about what is still starting.

        Raises:
            TimedOut: Some nodes are still missing after `timeout_s`.
            JobFailed: A process has exited.
            Unreachable: The coordinator still does not answer after `timeout_s`.
        """
        deadline = time.monotonic() + timeout_s
        throttled_log = _throttled(note)
        while True:
            unreachable_error = None
            online = set[str]()
            try:
                online = {node.node for node in client.ask(ListNodes()).nodes if node.state == ONLINE}
            except Unreachable as error:  # on a slow machine the coordinator may still be starting
                unreachable_error = error
            is_spawner_ready = "spawner" not in self.processes or "ready" in self.log("spawner").splitlines()
            if len(online) >= count and is_spawner_ready:
                return
            self.check_alive()
            missing_processes = sorted({CLOUD_NODE, *self.agents} - online)
            if not is_spawner_ready:
                missing_processes.append("spawner, which imports torch")
            missing = ", ".join(missing_processes)
            if time.monotonic() > deadline:
                raise unreachable_error or TimedOut(
                    f"{len(online)} of {count} nodes are online after {timeout_s:.0f} s; missing: {missing}"
                )
            throttled_log(f"still starting: {missing}{self._disk_full_hint()}")
            time.sleep(0.1)


def raise_open_file_limit(count: int) -> None:
    """Allow this process and its children `count` open files. Raise ConfigError if the hard limit is lower."""
    soft, hard = resource.getrlimit(resource.RLIMIT_NOFILE)
    if soft == resource.RLIM_INFINITY or soft >= count:
        return
    if hard != resource.RLIM_INFINITY and hard < count:
        raise ConfigError(
            f"a process may open {hard} files here, and this fleet needs {count}: "
            "raise the limit (ulimit -n), or use fewer agents"
        )
    resource.setrlimit(resource.RLIMIT_NOFILE, (count, hard))


def _throttled(log: Log) -> Log:
    """Pass on at most one message every LOG_INTERVAL_S, and none during the first interval."""
    next_log_at = time.monotonic() + LOG_INTERVAL_S

    def throttled_log(text: str) -> None:
        nonlocal next_log_at
        if (now := time.monotonic()) >= next_log_at:
            next_log_at = now + LOG_INTERVAL_S
            log(text)

    return throttled_log


def _is_short_lived(process: psutil.Process) -> bool:
    """Whether a child of an agent only does a chore for the daemon, such as reading a data set, or has just exited."""
    short_lived_modules = {
        "fog_learning.data.contents",
        "fog_agent.daemon.node.capture_expiry",
        "fog_agent.daemon.node.revocation_check",
        "fog_agent.daemon.node.unsealing",
    }
    try:
        return not short_lived_modules.isdisjoint(process.cmdline())
    except psutil.NoSuchProcess:
        return True


def _open_files(process: psutil.Process) -> list[Any]:
    try:
        return list(process.open_files())
    except (psutil.NoSuchProcess, psutil.ZombieProcess):
        return []
