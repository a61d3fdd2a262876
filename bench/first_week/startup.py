"""Measures the CPU time of fogctl's quickest commands, beside that of an earlier commit.

    python -m bench.first_week.startup [--against COMMIT] [--runs N]

The two versions take turns, as whole processes with cached bytecode, against one fleet on this machine. The figures are
medians of user plus system time, and the ratio is the median of the ratios of the pairs.
"""

from __future__ import annotations

import argparse
import os
import resource
import subprocess
import sys
import tempfile
from pathlib import Path
from statistics import median
from typing import Final, NamedTuple

from foglearn.fleet.local_fleet import LocalFleet

ROOT: Final = Path(__file__).resolve().parents[2]
PACKAGE_FOLDERS: Final = ("agent", "api", "common", "coordinator", "fogctl", "lab", "learning", "sim")
LAUNCHER: Final = "from fogctl.app import main; main()"


class Case(NamedTuple):
    title: str
    arguments: tuple[str, ...]
    expected_text: str
    target: float | None = None
    """The most that it may take, as a share of the earlier commit's time."""
    environment: tuple[tuple[str, str], ...] = ()


def _bash(line: str) -> tuple[tuple[str, str], ...]:
    """Return the variables with which bash asks for the completions of the last word."""
    return ("_FOGCTL_COMPLETE", "complete_bash"), ("COMP_WORDS", line), ("COMP_CWORD", str(line.count(" ")))


def _zsh(line: str) -> tuple[tuple[str, str], ...]:
    return ("_FOGCTL_COMPLETE", "complete_zsh"), ("_TYPER_COMPLETE_ARGS", line)


CASES: Final = (
    Case("--version", ("--version",), "fogctl 0.", 0.25),
    Case("--help", ("--help",), "rollout"),
    Case("node list", ("node", "list"), "agent-1", 0.5),
    Case("complete a verb, bash", (), "serve", 0.5, _bash("fogctl se")),
    Case("complete a verb, zsh", (), "serve", 0.5, _zsh("fogctl se")),
    Case("complete a job, bash", (), "digits", 0.5, _bash("fogctl job status di")),
    Case("complete a job, zsh", (), "digits", 0.5, _zsh("fogctl job status di")),
)


def cpu_seconds(tree: Path, case: Case, environment: dict[str, str], folder: Path) -> float:
    """Run the fogctl of a source tree, check its output, and return its CPU time."""
    python_path = os.pathsep.join(str(tree / name) for name in PACKAGE_FOLDERS)
    before = resource.getrusage(resource.RUSAGE_CHILDREN)
    done = subprocess.run(
        [sys.executable, "-c", LAUNCHER, *case.arguments],
        env=environment | dict(case.environment) | {"PYTHONPATH": python_path},
        cwd=folder,
        capture_output=True,
        text=True,
        check=False,
    )
    after = resource.getrusage(resource.RUSAGE_CHILDREN)
    if case.expected_text not in done.stdout:
        raise SystemExit(f"{case.title} failed in {tree}: {done.stdout}{done.stderr}")
    return after.ru_utime + after.ru_stime - before.ru_utime - before.ru_stime


def main() -> None:
    parser = argparse.ArgumentParser(description=__doc__)
    parser.add_argument("--against", default="ff50b0867", metavar="COMMIT")
    parser.add_argument("--runs", type=int, default=9)
    options = parser.parse_args()
    with tempfile.TemporaryDirectory() as name, LocalFleet(Path(name, "fleet"), 2, backend="standin") as fleet:
        folder = Path(name)
        old_tree = folder / "old"
        old_tree.mkdir()
        archive = subprocess.check_output(["git", "archive", options.against, *PACKAGE_FOLDERS], cwd=ROOT)
        subprocess.run(["tar", "x"], input=archive, cwd=old_tree, check=True)
        with fleet.client(60) as client:
            fleet.wait_for_nodes(client, 3, 120)
            address = client.broker_address
        environment = {key: value for key, value in os.environ.items() if key != "PYTHONDONTWRITEBYTECODE"}
        environment |= {"FOGLEARN_BROKER": address, "XDG_CONFIG_HOME": name}
        for arguments in (("submit", str(ROOT / "examples/digits.yaml")), ("job", "cancel", "digits", "--yes")):
            cpu_seconds(ROOT, Case(arguments[0], arguments, "digits"), environment, folder)
        sys.stdout.write(f"{'':24}{options.against:>10}{'now':>10}{'ratio':>7}{'target':>8}\n")
        for case in CASES:
            pairs = [
                [cpu_seconds(tree, case, environment, folder) for tree in (old_tree, ROOT)]
                for _ in range(options.runs + 1)
            ][1:]  # the first pair writes the bytecode
            old_ms, new_ms = (1000 * median(times) for times in zip(*pairs, strict=True))
            ratio = median(new / old for old, new in pairs)
            sys.stdout.write(f"{case.title:24}{old_ms:7.0f} ms{new_ms:7.0f} ms{ratio:7.2f}{case.target or '':>8}\n")


if __name__ == "__main__":
    main()
