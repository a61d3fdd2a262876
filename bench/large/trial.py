"""One job on a new fleet with TLS and sealing, measured from outside through /proc.

    python bench/large/trial.py NODES JOB_AS_JSON

It prints JSON, and imports only what commit 12d71a1 has too, so that PYTHONPATH can choose the code that runs.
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
TOO_LATE: Final = 75
"""Exit code of a trial that may be repeated."""
LIMIT_S: Final = 1800.0
FOGCTL: Final = """
import atexit, pkgutil, sys
atexit.register(lambda: sys.stderr.write(open("/proc/self/status").read()))
sys.exit(pkgutil.resolve_name("fogctl.app:main")())
"""


def field(name: str, text: str) -> int:
    return int(re.findall(rf"^{name}:\s+(\d+)", text, re.MULTILINE)[0])


def totals(pids: dict[str, int]) -> dict[str, dict[str, float]]:
    """`written` also counts a file that is deleted before the kernel has written it out."""
    return {
        "wall_s": {"all": time.monotonic()},
        "cpu_s": {name: time.clock_gettime(~pid << 3 | 2) for name, pid in pids.items()},
        "written": {name: field("write_bytes", Path(f"/proc/{pid}/io").read_text()) for name, pid in pids.items()},
    }


def measure(fleet: Any, client: Any, spec: dict[str, Any]) -> dict[str, Any]:
    """Peak bytes of each process over its whole life, and its costs of one round between two of the server's checkpoints."""
    job, rounds, until = (
        client.request("job.submit", spec=spec)["job"],
        spec["train"]["rounds"],
        time.monotonic() + LIMIT_S,
    )
    pids = {"broker": fleet.broker.pid, "coordinator": fleet.processes["coordinator"].pid}
    peaks: dict[str, int] = {}
    marks: list[tuple[int, dict[str, dict[str, float]]]] = []
    due, ask_at, holder = [max(1, rounds // 5), rounds - max(1, rounds // 10)], 0.0, ""
    while True:
        saved = max(
            (int(path.stem) for path in (fleet.folder / SERVER / "jobs" / job).glob("saves/server/*.save")), default=-1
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
            with suppress(OSError, IndexError):  # it has ended
                peaks[name] = 1024 * field("VmHWM", Path(f"/proc/{pid}/status").read_text())
        if (now := time.monotonic()) >= ask_at:
            status, ask_at = client.request("job.status", job=job, after=rounds), now + 1.0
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
        fleet = import_module("fogctl.fleet.tls_fleet").TlsFleet(Path(folder), nodes, agent_options={"spawner": ""})
        with fleet, fleet.client(60.0) as client:
            fleet.wait_for_nodes(client, nodes + 1)
            json.dump(measure(fleet, client, spec), sys.stdout)


if __name__ == "__main__":
    main(int(sys.argv[1]), json.loads(sys.argv[2]))
