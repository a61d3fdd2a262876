"""Runs one training job on a new local fleet, and measures its processes from outside through /proc.

    python bench/large/trial.py NODES JOB_AS_JSON

The fleet uses TLS and end-to-end encryption. The measurements are printed as JSON. PYTHONPATH chooses whether the
current code or that of commit 12d71a1 runs, so this file may use only names that work in both.
"""

from __future__ import annotations

import json
import re
import subprocess
import sys
import tempfile
import time
from contextlib import suppress
from importlib import import_module
from pathlib import Path
from typing import Any, Final

SERVER: Final = "cloud-1"
"""The node that aggregates the updates."""
TOO_LATE: Final = 75
"""The exit code if a process ended before it was measured. The caller may repeat such a trial."""
LIMIT_S: Final = 1800.0
FOGCTL: Final = """
import atexit, pkgutil, sys
atexit.register(lambda: sys.stderr.write(open("/proc/self/status").read()))
sys.exit(pkgutil.resolve_name("fogctl.app:main")())
"""
"""A script that runs the command line tool, and prints its own /proc status, with the peak memory, when it exits."""


def field(name: str, text: str) -> int:
    """Return the number that follows `name:` in the text of a /proc file."""
    return int(re.findall(rf"^{name}:\s+(\d+)", text, re.MULTILINE)[0])


def totals(pids: dict[str, int]) -> dict[str, dict[str, float]]:
    """Return the current time, and each process's CPU seconds and written bytes so far.

    `written` also counts a file that is deleted before the kernel has flushed it.
    """
    return {
        "wall_s": {"all": time.monotonic()},
        # `~pid << 3 | 2` is the id of Linux's CPU-time clock for that process.
        "cpu_s": {name: time.clock_gettime(~pid << 3 | 2) for name, pid in pids.items()},
        "written": {name: field("write_bytes", Path(f"/proc/{pid}/io").read_text()) for name, pid in pids.items()},
    }


def measure(fleet: Any, client: Any, spec: dict[str, Any]) -> dict[str, Any]:
    """Run the job, download its result, and return the measurements.

    `size` is the bytes of the model, and `holder` the node that keeps a replica of the server's checkpoints. `peak` is
    each process's peak memory in bytes over its whole life. The keys of `totals` give the mean cost of a round, between
    two of the server's checkpoints (its "saves") near the start and the end of the job.
    """
    job = client.request("job.submit", spec=spec)["job"]
    rounds = spec["train"]["rounds"]
    until = time.monotonic() + LIMIT_S
    pids = {"broker": fleet.broker.pid, "coordinator": fleet.processes["coordinator"].pid}
    peaks: dict[str, int] = {}
    marks: list[tuple[int, dict[str, dict[str, float]]]] = []
    # The rounds at which the first and the last totals are taken.
    due = [max(1, rounds // 5), rounds - max(1, rounds // 10)]
    ask_at = 0.0
    holder = ""
    while True:
        saved = max(
            (int(path.stem) for path in (fleet.folder / SERVER / "jobs" / job).glob("saves/*/*.save")), default=-1
        )
        if saved >= 0 and SERVER not in pids:
            pids |= {node: min(fleet.workers_of(node)) for node in (SERVER, *fleet.agents)}
        elif due and saved >= due[0]:
            try:
                marks.append((saved, totals(pids)))
            except OSError:
                sys.stderr.write(f"a process has ended before it was measured at round {saved} of {rounds}\n")
                sys.exit(TOO_LATE)
            del due[0]
        for name, pid in pids.items():
            with suppress(OSError, IndexError):  # the process has exited
                peaks[name] = 1024 * field("VmHWM", Path(f"/proc/{pid}/status").read_text())
        if (now := time.monotonic()) >= ask_at:
            status = client.request("job.status", job=job, after=rounds)
            ask_at = now + 1.0
            # `buddies` maps each task to the node that holds the replica of its checkpoints.
            holder = status["buddies"].get("server", holder)
            if status["state"] == "finished":
                break
            if status["state"] == "failed" or now > until:
                raise SystemExit(f"the job did not finish: {status['why'] or status['line']}")
        time.sleep(0.02)
    settings = str(fleet.folder / "lan" / "fogctl-operator.yaml")
    command = [
        sys.executable,
        "-P",
        "-c",
        FOGCTL,
        "job",
        "result",
        job,
        "--config",
        settings,
        "--out",
        str(fleet.folder / "result"),
    ]
    fetched = subprocess.run(command, capture_output=True, text=True, check=False)
    if fetched.returncode:
        raise SystemExit(f"the result did not download: {fetched.stderr[:500]}")
    peaks["fogctl"] = 1024 * field("VmHWM", fetched.stderr)
    peaks["coordinator"] = 1024 * field("VmHWM", Path(f"/proc/{pids['coordinator']}/status").read_text())
    (first, before), (last, after) = marks
    costs = {
        kind: {name: (each[name] - before[kind][name]) / max(1, last - first) for name in each}
        for kind, each in after.items()
    }
    return {
        "size": (fleet.folder / "result" / f"{job}.safetensors").stat().st_size,
        "holder": holder,
        "peak": peaks,
        **costs,
    }


def main(nodes: int, spec: dict[str, Any]) -> None:
    with tempfile.TemporaryDirectory(prefix="foglearn-bench-") as folder:
        try:
            fleets = import_module("fogctl.fleet.tls_fleet")  # its place in the older commit
        except ModuleNotFoundError:
            fleets = import_module("fog_testkit.fleets.tls")
        fleet = fleets.TlsFleet(Path(folder), nodes, agent_options={"spawner": ""})
        with fleet, fleet.client(60.0) as client:
            fleet.wait_for_nodes(client, nodes + 1)
            json.dump(measure(fleet, client, spec), sys.stdout)


if __name__ == "__main__":
    main(int(sys.argv[1]), json.loads(sys.argv[2]))
