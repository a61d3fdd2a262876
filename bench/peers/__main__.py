"""Measure foglearn and its peers, and print the tables.

Flower and NVIDIA FLARE train the same jobs, and LitServe and BentoML serve the same models. A part is one measurement,
such as the cost of a round, the recovery from a kill, or serving. A trial deploys one system in its own Linux
namespaces, and measures the parts that share a job. Results are stored, so the tables also show those of earlier runs.
The exit code is 1 if a measurement failed.
"""

from __future__ import annotations

import argparse
import os
import shlex
import signal
import sys
import threading
import time
from collections.abc import Iterator, Sequence
from datetime import UTC, datetime
from pathlib import Path
from typing import Final

from bench.peers import environments, network, workloads
from bench.peers.bad_links import LINKS
from bench.peers.deployment import Failed
from bench.peers.parts import PARTS
from bench.peers.results import Result, latest
from bench.peers.serving.servers import SERVERS, Server
from bench.peers.systems import OURS, SYSTEMS
from bench.peers.systems.base import System
from bench.peers.table import LAYOUTS, table, with_table
from bench.peers.trial import ROOT, Trial
from fog_learning.data import DataError

JOBS: Final = (("rounds", "kill"), ("mnist",), ("large",), ("race",), ("serving",))
"""The groups of parts that share one deployment and its job."""
ALL_PARTS: Final = [*PARTS, "race", *LINKS, "serving"]
ALL_SYSTEMS: Final[dict[str, type[System | Server]]] = {**SYSTEMS, **SERVERS}
STAGGER_S: Final = 20.0
"""The time between the starts of trials that run concurrently."""


def systems_for(part: str, systems: Sequence[str]) -> list[str]:
    """Return those of the systems that a part compares."""
    return [system for system in systems if system in (SERVERS if part == "serving" else SYSTEMS)]


def trial_order(
    parts: Sequence[str], systems: Sequence[str], repeats: int
) -> Iterator[tuple[int, tuple[str, ...], str]]:
    """Yield the repeat number, the parts and the system of each trial.

    The systems take turns at each job, and each repeat begins with a different system.
    """
    for repeat in range(repeats):
        for job in JOBS:
            if chosen_parts := tuple(part for part in job if part in parts):
                compared = systems_for(job[0], systems)
                for offset in range(len(compared)):
                    yield repeat, chosen_parts, compared[(repeat + offset) % len(compared)]


def parser() -> argparse.ArgumentParser:
    parser = argparse.ArgumentParser(prog="python -m bench.peers", description=__doc__)
    parser.add_argument(
        "--only",
        nargs="+",
        choices=ALL_PARTS,
        default=ALL_PARTS,
        help="measure only these parts; the others keep their results",
    )
    parser.add_argument(
        "--systems", nargs="+", choices=ALL_SYSTEMS, default=list(ALL_SYSTEMS), help="measure only these systems"
    )
    parser.add_argument("--repeats", type=_positive_int, default=1, help="runs of each measurement (default: 1)")
    parser.add_argument(
        "--nodes", type=_positive_int, default=4, help="nodes that train, except behind bad links (default: 4)"
    )
    parser.add_argument(
        "--envs",
        type=Path,
        default=ROOT / ".peers",
        help="folder for environments and the daemons' state (default: .peers)",
    )
    parser.add_argument(
        "--results",
        type=Path,
        default=ROOT / "bench/results/peers",
        help="folder for results and logs (default: bench/results/peers)",
    )
    parser.add_argument(
        "--pip-args", type=shlex.split, default=[], help="further arguments for pip, e.g. PyTorch's CPU index"
    )
    parser.add_argument("--stored", action="store_true", help="measure nothing; show the stored results")
    parser.add_argument("--docs", "--readme", action="store_true", help="also write the tables into docs/results")
    return parser


def repeat_command(options: argparse.Namespace) -> str:
    """Return the command that repeats this measurement, without the options that name this machine's folders."""
    arguments = []
    for name in ("only", "systems", "repeats", "nodes"):
        value = getattr(options, name)
        if value != parser().get_default(name):
            arguments += [f"--{name}", *(value if isinstance(value, list) else [str(value)])]
    return f'make bench-peers ARGS="{" ".join(arguments)}"' if arguments else "make bench-peers"


def measure(options: argparse.Namespace) -> bool:
    """Run all trials, even after one has failed, and return whether all succeeded."""
    parts = options.only
    envs = options.envs.resolve()
    results = options.results.resolve()
    if on_mnist := [part for part in parts if part in ("mnist", "race")]:
        try:
            workloads.dataset("mnist")
        except DataError as error:
            for part in on_mnist:
                _log(f"{part} is not measured: {error}")
            parts = [part for part in parts if part not in on_mnist]
    for folder in (envs, results):
        folder.mkdir(parents=True, exist_ok=True)
    needed = {system for part in parts for system in systems_for(part, options.systems)}
    systems = [system for system in ALL_SYSTEMS if system in needed]
    for peer in [system for system in systems if system != OURS]:
        try:
            environments.install(peer, envs / peer, options.pip_args, _log)
        except Failed as error:
            _log(f"{peer} is not measured: {error}")
            systems.remove(peer)
    succeeded = bool(systems) and set(systems) == needed
    run_timestamp = datetime.now(UTC).strftime("%Y-%m-%dT%H%M%S")
    cores = len(os.sched_getaffinity(0))
    finished: list[Trial] = []

    def run(repeat: int, chosen_parts: tuple[str, ...], system: str, nodes: int) -> None:
        environment = Path(sys.prefix) if system == OURS else envs / system
        version = environments.version(environment, ALL_SYSTEMS[system].package)
        result_template = Result(
            system=system,
            version=version,
            began=run_timestamp,
            command=repeat_command(options),
            cores=cores,
            nodes=nodes,
            repeat=repeat,
        )
        trial = Trial(result_template, chosen_parts, str(environment), str(results))
        started_at = time.monotonic()
        _log(f"{system}: {', '.join(chosen_parts)} (run {repeat + 1} of {options.repeats})")
        try:
            trial.run(envs)
            _log(f"  {system}: {', '.join(chosen_parts)} took {time.monotonic() - started_at:.0f} s")
            finished.append(trial)
        except Failed as error:
            _log(f"  {system}: {', '.join(chosen_parts)} failed: {error}")
            trial.fail(str(error))

    trials = list(trial_order(parts, systems, options.repeats))
    for repeat, chosen_parts, system in trials:
        run(repeat, chosen_parts, system, 1 if chosen_parts == ("serving",) else options.nodes)
    # Behind a bad link the systems mostly wait, so those trials run side by side.
    link_trials = [
        ((part,), system) for part in reversed(LINKS) if part in parts for system in systems_for(part, systems)
    ]
    for repeat in range(options.repeats):
        threads = [threading.Thread(target=run, args=(repeat, *trial, 1), daemon=True) for trial in link_trials]
        for thread in threads:
            thread.start()
            time.sleep(STAGGER_S)
        for thread in threads:
            thread.join()
    return succeeded and len(finished) == len(trials) + options.repeats * len(link_trials)


def main(arguments: Sequence[str] | None = None) -> int:
    options = parser().parse_args(arguments)
    if not options.stored and (reason := network.unsupported_reason()):
        _log(
            f"cannot make namespaces ({reason}): this needs Linux with util-linux and iproute2, "
            "and root if user namespaces are restricted"
        )
        return 2
    succeeded = options.stored or measure(options)
    texts = []
    for layout in LAYOUTS:
        parts = {row.part for row in layout.rows}
        stored = latest(options.results, layout.nodes or options.nodes)
        if results := [result for result in stored if result.part in parts]:
            texts.append((layout, table(results, layout)))
    if not texts:
        _log(f"{options.results} has no results for {options.nodes} nodes: run make bench-peers")
        return 1
    for layout, text in texts:
        sys.stdout.write(f"{text}\n\n")
        if options.docs:
            page = ROOT / layout.page
            page.write_text(with_table(page.read_text(encoding="utf-8"), text, layout.marker), encoding="utf-8")
    return 0 if succeeded else 1


def _positive_int(text: str) -> int:
    if not text.isdecimal() or int(text) < 1:
        raise argparse.ArgumentTypeError(f"must be a whole number of at least 1, got {text}")
    return int(text)


def _log(text: str) -> None:
    sys.stderr.write(f"{text}\n")


if __name__ == "__main__":
    signal.signal(signal.SIGTERM, signal.default_int_handler)
    try:
        sys.exit(main())
    except KeyboardInterrupt:
        _log("stopped; the finished parts are stored")
        sys.exit(130)
