"""A fleet of real processes on this machine, into which faults can be injected.

Processes are killed or frozen by signals. Each agent reaches the broker through a proxy that can cut or slow its link.
Disks can be filled, and wall clocks shifted.
"""

from __future__ import annotations

import contextlib
import logging
import os
import shutil
import signal
import subprocess
import time
from collections.abc import Mapping
from pathlib import Path
from typing import Any, Final

import psutil

from fog_common.errors import FogError, Refused, Unreachable
from fog_sim.faults import CLOCK_SKEW_S, SLOW_LATENCY_S, SLOW_RATE_BYTES_S, Fault
from foglearn.client import Client
from foglearn.demo.bad_network import Proxy, ProxyLink
from foglearn.fleet.local_fleet import CLOUD_NODE, LocalFleet

log = logging.getLogger(__name__)

LATENCY_S: Final = 0.01
"""The one-way latency of a healthy link. It makes rounds long enough for faults to fall between their messages."""
HEARTBEAT_S: Final = 2.0
"""The agents' heartbeat interval. With it, the coordinator takes a node for offline after 11 s of silence."""
DISK_BYTES: Final = 16 << 20
CLOCK_SHIM_FOLDER: Final = Path(__file__).parent / "clock"
"""Has a sitecustomize.py that shifts a process's wall clock by the seconds in the file $FOG_CLOCK."""


class ChaosFleet(LocalFleet):
    """A local fleet in which `inject` starts a fault and `heal` ends it. Use it as a context manager.

    The default backend, `standin`, computes on integers instead of tensors, so that results can be checked exactly.
    """

    def __init__(self, folder: Path, agents: int, log_level: str = "INFO", backend: str = "standin") -> None:
        super().__init__(folder, agents, broker="mosquitto", backend=backend, log_level=log_level)
        self.proxy = Proxy()
        self.links: dict[str, ProxyLink] = {}
        self.small_disks = os.geteuid() == 0
        """Whether each node's disk is a small tmpfs that can be filled. If not, a full disk is a read-only folder."""
        self._mounts: list[Path] = []

    def __enter__(self) -> ChaosFleet:
        self.folder.mkdir(parents=True, exist_ok=True)
        self.proxy.__enter__()
        for node in (CLOUD_NODE, *self.agents):
            self._prepare_disk(self.folder / node)
        super().__enter__()
        return self

    def close(self) -> None:
        super().close()
        self.proxy.close()
        for path in self._mounts:
            subprocess.run(["umount", "-l", str(path)], check=False, capture_output=True)
        self._mounts.clear()

    # -- how it is started ---------------------------------------------------------------------

    def _write_config(self, name: str, config: dict[str, Any]) -> Path:
        """Set the heartbeat interval, and route each agent through its proxy link."""
        if name == "coordinator":
            config = {**config, "heartbeat_s": HEARTBEAT_S}
        else:
            if name not in self.links:
                broker = self.broker_config
                self.links[name] = self.proxy.link(name, broker.host, broker.port)
                self.links[name].shape(latency_s=LATENCY_S)
            config = {
                **config,
                "heartbeat_s": HEARTBEAT_S,
                "broker": {"host": "127.0.0.1", "port": self.links[name].port},
            }
        return super()._write_config(name, config)

    def spawn(self, name: str, command: list[str], **options: Any) -> None:
        environment = {
            "FOG_CLOCK": str(self.folder / f"{name}.clock"),
            "PYTHONPATH": os.pathsep.join([str(CLOCK_SHIM_FOLDER), os.environ.get("PYTHONPATH", "")]),
        }
        wrapped_command = ["/usr/bin/env", *(f"{key}={value}" for key, value in environment.items()), *command]
        super().spawn(name, wrapped_command, **options)

    def _prepare_disk(self, folder: Path) -> None:
        folder.mkdir(exist_ok=True)
        if self.small_disks:
            mounted = subprocess.run(
                ["mount", "-t", "tmpfs", "-o", f"size={DISK_BYTES}", "tmpfs", str(folder)],
                check=False,
                capture_output=True,
            )
            self.small_disks = mounted.returncode == 0
            if self.small_disks:
                self._mounts.append(folder)

    # -- faults ----------------------------------------------------------------------------------

    def inject(self, fault: Fault, client: Client) -> None:
        """Start the fault. If it is already in effect, as for a node that is down, nothing changes."""
        node = fault.node
        match fault.kind:
            case "kill_worker":
                self._signal(self.workers_of(node) if node in self.processes else [], signal.SIGKILL)
            case "kill_agent":
                self._kill_if_running(node)
            case "power_loss":
                # The connections are not closed. The broker finds out by its keepalive, or when the node is back.
                self.links[node].black_hole()
                self._signal(self._agent_and_worker_pids(node), signal.SIGKILL)
                self._kill_if_running(node)
            case "stop" | "leave":
                self._signal([self.processes[node].pid] if node in self.processes else [], signal.SIGTERM)
            case "join":
                if node not in self.processes:
                    self.start_agent(node)
            case "freeze":
                self._signal(self._agent_and_worker_pids(node), signal.SIGSTOP)
            case "cut":
                self.links[node].cut()
            case "black_hole":
                self.links[node].black_hole()
            case "half_open":
                self.links[node].half_open()
            case "reset":
                self.links[node].reset()
            case "slow":
                self.links[node].shape(SLOW_LATENCY_S, SLOW_RATE_BYTES_S)
            case "drain":
                self._drain(client, node, undo=False)
            case "disk_full":
                self._fill_disk(self.folder / node)
            case "clock_ahead" | "clock_behind":
                shift = CLOCK_SKEW_S if fault.kind == "clock_ahead" else -CLOCK_SKEW_S
                (self.folder / f"{node or 'coordinator'}.clock").write_text(str(shift))
            case "kill_coordinator":
                self._kill_if_running("coordinator")
            case "restart_broker":
                assert self.broker is not None
                self.broker.kill()
            case "pause":
                self._send_to_active_jobs(client, "job.pause")

    def heal(self, fault: Fault, client: Client) -> None:
        """End a fault that `inject` has started."""
        node = fault.node
        match fault.kind:
            case "kill_agent" | "power_loss":
                if fault.kind == "power_loss":
                    self._heal_link(node)
                if node not in self.processes:
                    self.start_agent(node)
            case "stop":
                self._kill_if_running(node)  # as a service manager would, if it has not exited by now
                self.start_agent(node)
            case "freeze":
                self._signal(self._agent_and_worker_pids(node), signal.SIGCONT)
            case "cut" | "black_hole" | "half_open" | "slow":
                self._heal_link(node)
            case "drain":
                self._drain(client, node, undo=True)
            case "disk_full":
                self._free_disk(self.folder / node)
            case "clock_ahead" | "clock_behind":
                (self.folder / f"{node or 'coordinator'}.clock").write_text("0")
            case "kill_coordinator":
                if "coordinator" not in self.processes:
                    self.start_coordinator()
            case "restart_broker":
                self._ensure_broker_runs()
            case "pause":
                self._send_to_active_jobs(client, "job.resume")

    def heal_all(self, client: Client, timeout_s: float = 60.0) -> None:
        """Undo all faults, and wait until every node is online and accepts tasks. Raise FogError if that fails."""
        deadline = time.monotonic() + timeout_s
        while True:
            self._restore_everything()
            try:
                self.wait_for_nodes(client, 1 + len(self.agents), max(1.0, deadline - time.monotonic()))
                for node in (CLOUD_NODE, *self.agents):
                    client.request("node.drain", node=node, undo=True)
            except Unreachable:  # the coordinator is just starting, or something ended by itself
                if time.monotonic() > deadline:
                    raise
            else:
                return

    def _restore_everything(self) -> None:
        self._ensure_broker_runs()
        for name in ("coordinator", CLOUD_NODE, *self.agents):
            if name in self.processes and self.processes[name].poll() is not None:
                self.kill(name)  # it ended by itself, e.g. released after its drain
            if name not in self.processes:
                if name == "coordinator":
                    self.start_coordinator()
                else:
                    self.start_agent(name)
            (self.folder / f"{name}.clock").write_text("0")
        for node in (CLOUD_NODE, *self.agents):
            self._signal(self._agent_and_worker_pids(node), signal.SIGCONT)
            self._free_disk(self.folder / node)
            self._heal_link(node)

    # -- parts -----------------------------------------------------------------------------------

    def checkpoint_folders(self, job: str, task: str) -> Mapping[str, Path]:
        """Return, for each node, the folder in which it would keep the task's checkpoints."""
        return {node: self.folder / node / "jobs" / job / "saves" / task for node in (CLOUD_NODE, *self.agents)}

    def _agent_and_worker_pids(self, node: str) -> list[int]:
        return [self.processes[node].pid, *self.workers_of(node)] if node in self.processes else []

    def _signal(self, pids: list[int], signum: int) -> None:
        for pid in pids:
            with contextlib.suppress(ProcessLookupError):
                os.kill(pid, signum)

    def _kill_if_running(self, name: str) -> None:
        if name in self.processes:
            self.kill(name)

    def _heal_link(self, node: str) -> None:
        self.links[node].heal()
        self.links[node].shape(latency_s=LATENCY_S)

    def _drain(self, client: Client, node: str, undo: bool) -> None:
        try:
            client.request("node.drain", node=node, undo=undo)
        except FogError as error:  # the coordinator or the broker is away: an operator would try again later
            log.info("drain node=%s undo=%s: %s", node, undo, error)

    def _send_to_active_jobs(self, client: Client, command_name: str) -> None:
        for job in client.request("job.list", active=True)["jobs"]:
            with contextlib.suppress(Refused):  # the job has just ended
                client.request(command_name, job=job["job"])

    def _ensure_broker_runs(self) -> None:
        assert self.broker is not None
        if not self.broker.running:
            self.restart_broker()

    def _fill_disk(self, folder: Path) -> None:
        if self.small_disks:
            self._hard_link_job_files(folder)
            with contextlib.suppress(OSError), open(folder / "ballast", "ab", buffering=0) as file:
                while True:
                    file.write(bytes(4096))
            self._hard_link_job_files(folder)
        else:
            for path in [folder, *folder.rglob("*")]:
                if path.is_dir():
                    path.chmod(0o500)

    @staticmethod
    def _hard_link_job_files(folder: Path) -> None:
        """Give each job file a second hard link, as a backup might.

        Otherwise new checkpoints would reuse the space of deleted ones, and no write would fail.
        """
        (folder / "pinned").mkdir(exist_ok=True)
        for parent, _, names in os.walk(folder / "jobs"):
            for path in (Path(parent, name) for name in names):
                with contextlib.suppress(OSError):
                    os.link(path, folder / "pinned" / str(path.stat().st_ino))

    def _free_disk(self, folder: Path) -> None:
        if self.small_disks:
            (folder / "ballast").unlink(missing_ok=True)
            shutil.rmtree(folder / "pinned", ignore_errors=True)
        else:
            for path in [folder, *folder.rglob("*")]:
                if path.is_dir():
                    path.chmod(0o700)


def resident_mb_by_process(fleet: LocalFleet) -> dict[str, float]:
    resident_mb = {}
    for name, process in fleet.processes.items():
        with contextlib.suppress(psutil.NoSuchProcess):
            resident_mb[name] = psutil.Process(process.pid).memory_info().rss / 1e6
    return resident_mb
