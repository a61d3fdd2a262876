"""Runs the main benchmarks, and prints each result beside the bound that it should meet.

    python -m bench [--rounds N] [--only PART]

Each benchmark module returns its results by name. A result is a dict whose `value` is compared with the bound, and
whose other keys are details. `--help` lists the parts. A run without `--only` also writes bench/results/latest.json.
"""

from __future__ import annotations

import argparse
import json
import os
import platform
import sys
import time
from pathlib import Path
from typing import Any, Final

from bench import compressing, learner, observability, sealing, sim_scale, teams, web_page, workers
from bench.large import figures as large
from bench.movement import scale
from bench.privacy import figures as privacy
from bench.serving import bars
from fog_common.errors import FogError

RESULTS: Final = Path(__file__).parent / "results" / "latest.json"
BOUNDS: Final[dict[str, tuple[str, float, str]]] = {
    "round_ratio": ("at most", 1.4, "FedAvg round / bare paho loop, 4 nodes x 1 M, wall"),
    "round_cpu_ratio": ("at most", 1.4, "the same by the CPU of all processes"),
    "round_late_ratio": ("", 0.0, "wall time with late: accept, where an update waits for its checkpoint"),
    "small_ratio": ("at most", 3.0, "FedAvg round / bare paho loop, 2 nodes x 0.1 M, wall"),
    "small_cpu_ratio": ("", 0.0, "the same by the CPU of all processes"),
    "small_late_ratio": ("", 0.0, "wall time with late: accept, where an update waits for its checkpoint"),
    "wire_ratio": ("at most", 1.05, "bytes that the broker received / ideal payload"),
    "daemon_rss_mb": ("at most", 40.0, "memory of an idle daemon, MB"),
    "daemon_tls_rss_mb": ("at most", 40.0, "the same with TLS and a certificate"),
    "worker_rss_mb": ("", 0.0, "memory of a worker, MB (shared pages included)"),
    "averaging_ratio": ("at least", 0.25, "averaging / one numpy float32 add"),
    "sim_bytes": ("at most", 0.0, "simulator: bytes that differ / bytes of the live run"),
    "sim_round": ("at most", 0.3, "simulator: |simulated / live round time - 1|"),
    "split_ratio": ("at least", 0.85, "steps/s of live fcddt, 4 nodes / one process, union batch"),
    "split_cpu_ratio": ("at most", 1.25, "CPU of such a step, all processes and the broker / that process"),
    "split_one_node": ("", 0.0, "steps/s of live fcddt, 1 node / one process"),
    **compressing.BOUNDS,
    **sealing.BOUNDS,
    **sim_scale.BOUNDS,
    **workers.BOUNDS,
    **observability.BOUNDS,
    **scale.BOUNDS,
    **bars.BOUNDS,
    **teams.BOUNDS,
    **learner.BOUNDS,
    **large.BOUNDS,
    **privacy.BOUNDS,
    **web_page.BOUNDS,
}
"""Maps a result's name to (comparison, bound, description). A result with an empty comparison has no bound.

In the descriptions, the "bare paho loop" sends a round's bytes with the MQTT client paho alone, "1 M" is the number of
the model's parameters, and `fcddt` is a method of split learning.
"""


def main() -> int:
    parser = argparse.ArgumentParser(
        prog="python -m bench", description="Measure foglearn against the least that could do the same."
    )
    parser.add_argument("--rounds", type=int, default=40)
    parser.add_argument(
        "--only",
        choices=(
            "rounds",
            "sealing",
            "fleet",
            "workers",
            "averaging",
            "codecs",
            "split",
            "simulation",
            "observability",
            "movement",
            "serving",
            "cut",
            "marl",
            "learner",
            "large",
            "huge",
            "privacy",
            "ui",
        ),
        default=None,
        help=(
            "a part: round time, the same with TLS and sealing, bytes and memory, workers, the op, the codecs, "
            "split training, the simulator, the cost of metrics, planning of data movement, serving, "
            "serving with a cut, a team in one process, a Learner beside its plain script; only on request: models of "
            "25 M and 100 M parameters, one of 600 M, secure aggregation and differential privacy, the web page"
        ),
    )
    options = parser.parse_args()
    results: dict[str, Any] = {}
    if options.only in (None, "rounds"):
        from bench import roundtime

        results |= roundtime.measure()
    if options.only in (None, "sealing"):
        results |= sealing.measure()
    if options.only in (None, "fleet"):
        from bench import rounds

        results |= rounds.measure(options.rounds)
    if options.only in (None, "workers"):
        results |= workers.measure()
    if options.only in (None, "averaging"):
        from bench import averaging

        results["averaging_ratio"] = averaging.measure()
    if options.only in (None, "codecs"):
        results |= compressing.measure()
    if options.only in (None, "split"):
        results |= _measure_split()
    if options.only in (None, "simulation"):
        from bench import simulation

        results |= simulation.compare_with_live() | sim_scale.measure()
    if options.only in (None, "observability"):
        results |= observability.measure()
    if options.only in (None, "movement"):
        results |= scale.measure()
    if options.only in (None, "serving"):
        from bench.serving import live

        results |= live.measure()
    if options.only in (None, "cut"):
        from bench.serving import cut

        results |= cut.measure()
    if options.only in (None, "marl"):
        results |= teams.measure()
    if options.only in (None, "learner"):
        results |= learner.measure()
    if options.only in ("large", "huge"):
        results |= large.measure() if options.only == "large" else large.measure_huge()
    if options.only == "privacy":
        results |= privacy.measure()
    if options.only == "ui":
        results |= web_page.measure()
    run_info = {
        "machine": platform.machine(),
        "cores": os.cpu_count(),
        "python": platform.python_version(),
        "at": time.strftime("%Y-%m-%dT%H:%M:%SZ", time.gmtime()),
    }
    if options.only is None:
        RESULTS.parent.mkdir(exist_ok=True)
        RESULTS.write_text(json.dumps({**results, "about": run_info}, indent=1) + "\n")
    sys.stdout.write(format_table(results))
    return 0


def _measure_split() -> dict[str, Any]:
    from bench import split
    from fog_common.errors import ConfigError

    try:
        return split.measure()
    except ConfigError as error:  # MNIST is missing, so these results are left out
        sys.stderr.write(f"split_ratio not measured: {error}\n")
        return {}


def format_table(results: dict[str, Any]) -> str:
    lines = []
    for name, result in results.items():
        comparison, bound, description = BOUNDS[name]
        value = float(result["value"])
        bound_text = verdict = ""
        if comparison:
            bound_text = f"{comparison} {bound:g}"
            is_met = value <= bound if comparison == "at most" else value >= bound
            verdict = "ok" if is_met else "MISSED"
        lines.append(f"{name:<17} {value:>8.3f}   {bound_text:<14} {verdict:<7} {description}")
        details = ", ".join(
            f"{key} {detail:.4g}" if isinstance(detail, float) else f"{key} {detail}"
            for key, detail in result.items()
            if key != "value"
        )
        lines.append(f"{'':<17} {details}")
    return "\n".join(lines) + "\n"


if __name__ == "__main__":
    try:
        sys.exit(main())
    except FogError as error:
        sys.exit(f"error: {error}")
