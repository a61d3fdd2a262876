"""Runs the main benchmarks, and prints each result beside the bound that it should meet.

    python -m bench [--rounds N] [--only PART...]

Each part returns its results by name. A result is a dict whose `value` is compared with its bound in bench/bounds.py,
and whose other keys are details. `--help` lists the parts. The results are also written to bench/results/latest.json,
or with `--only` to a file there that is named after the parts.

A part that fails does not stop the others. The exit code is 1 if a part has failed or a bound is missed.
"""

from __future__ import annotations

import argparse
import compileall
import json
import os
import platform
import re
import sys
import time
import traceback
from collections.abc import Callable, Mapping, Sequence
from functools import partial
from importlib import import_module
from pathlib import Path
from typing import Any, Final, NamedTuple
from unittest.mock import patch

from bench.bounds import BOUNDS, Results, format_table, is_missed
from fog_learning.data.errors import DataError

RESULTS_FOLDER: Final = Path(__file__).parent / "results"
SOURCE_FOLDERS: Final = ("common", "learning", "agent", "coordinator", "sim", "api", "fogctl")


class Part(NamedTuple):
    """A group of results that are measured together."""

    function: str
    """The function that measures them, as `module:name` within this package. It is imported when it is needed."""
    description: str
    on_request: bool = False
    """Whether the part runs only if `--only` names it."""
    needs_data: bool = False
    """Whether the part sees $FOGLEARN_DATA. A starting agent reads every data set there, which disturbs the timing."""


PARTS: Final = {
    "rounds": Part("roundtime:measure", "the time of a round, beside a bare MQTT loop"),
    "sealing": Part("sealing:measure", "TLS and sealing, beside a plain fleet"),
    "fleet": Part("rounds:measure", "bytes on the wire, and the memory of agents and workers"),
    "workers": Part("workers:measure", "the start of a worker, and the memory of a job's server"),
    "averaging": Part("averaging:measure", "averaging, beside a NumPy addition"),
    "codecs": Part("compressing:measure", "the codecs that compress updates"),
    "split": Part("split:measure", "split training, beside one process (needs MNIST)", needs_data=True),
    "simulation": Part("simulation:compare_with_live", "the simulator, beside a live fleet"),
    "sim-scale": Part("sim_scale:measure", "the simulator with up to 10 000 nodes"),
    "observability": Part("observability:measure", "the cost and the accuracy of metrics"),
    "movement": Part("movement.scale:measure", "the planning of data movement"),
    "commands": Part(
        "commands.table:measure", "what users call through fogctl, Python and HTTP, beside plain programs"
    ),
    "serving": Part("serving.live:measure", "serving, beside a bare ONNX Runtime session"),
    "cut": Part("serving.cut:measure", "serving a model that is cut in two"),
    "stages": Part("serving.stages:measure", "ViT-base on small boards, beside ONNX Runtime alone", on_request=True),
    "marl": Part("teams:measure", "multi-agent learning in one process, beside a plain loop"),
    "learner": Part("learner:measure", "a Learner, beside its plain script"),
    "segments": Part("cut.resnet:measure", "a cut ResNet-18, beside plain torch and its pipelining", on_request=True),
    "throughput": Part(
        "cut.throughput:measure",
        "a chain on two cores and over a thin link, beside pipelining",
        on_request=True,
        needs_data=True,
    ),
    "frozen_front": Part(
        "cut.dinov2:measure", "DINOv2 with a frozen front (needs CIFAR-10)", on_request=True, needs_data=True
    ),
    "chain": Part("cut.chain:measure", "ViT-base and a GPT-2 on four small boards, beside pipelining", on_request=True),
    "large": Part("large.figures:measure", "models of 25 M and 100 M parameters", on_request=True),
    "huge": Part("large.figures:measure_huge", "a model of 600 M parameters", on_request=True),
    "privacy": Part(
        "privacy.figures:measure", "secure aggregation and differential privacy", on_request=True, needs_data=True
    ),
    "ui": Part("web_page:measure", "the web page", on_request=True),
    "node-offload": Part(
        "small_node.offload:measure_offload", "a camera's model on a neighbour", on_request=True, needs_data=True
    ),
    **{
        f"node-{name}": Part(f"small_node.figures:measure_{name}", description, on_request=True, needs_data=True)
        for name, description in {
            "sensors": "ten sensor models on one node, beside a bare loop",
            "silence": "64 silent sensors, beside an agent that polls them",
            "cameras": "two models on one camera, beside one",
            "still": "a camera on a still scene, beside a busy one",
        }.items()
    },
}


def main(arguments: Sequence[str] | None = None) -> int:
    options = _parser().parse_args(arguments)
    names = options.only or [name for name, part in PARTS.items() if not part.on_request]
    measurements = {name: partial(_measure, name, options.rounds) for name in names}
    file_name = "+".join(options.only or ["latest"])
    compile_sources()
    return run_parts(measurements, RESULTS_FOLDER / f"{file_name}.json")


def _parser() -> argparse.ArgumentParser:
    part_lines = [
        f"  {name:<14} {part.description}{' (only on request)' if part.on_request else ''}"
        for name, part in PARTS.items()
    ]
    parser = argparse.ArgumentParser(
        prog="python -m bench",
        description="Measure foglearn against the least that could do the same.",
        epilog="\n".join(["parts:", *part_lines]),
        formatter_class=argparse.RawDescriptionHelpFormatter,
    )
    parser.add_argument("--rounds", type=int, default=40, help="the rounds of the job in the part `fleet`")
    parser.add_argument("--only", nargs="+", choices=PARTS, metavar="PART", help="run only these parts")
    return parser


def compile_sources() -> None:
    """Write the product's bytecode, as an installation does.

    Otherwise compiling would count as a worker's start-up time and memory, in every run with PYTHONDONTWRITEBYTECODE.
    """
    for folder in SOURCE_FOLDERS:
        compileall.compile_dir(Path(__file__).parents[1] / folder, quiet=1)


def _measure(part: str, rounds: int) -> Results:
    module, _, name = PARTS[part].function.partition(":")
    measure: Callable[..., Results] = getattr(import_module(f"bench.{module}"), name)
    with patch.dict(os.environ):
        if not PARTS[part].needs_data:
            os.environ.pop("FOGLEARN_DATA", None)
        return measure(rounds) if part == "fleet" else measure()


def run_parts(measurements: Mapping[str, Callable[[], Results]], file: Path) -> int:
    """Run the parts in turn, print and store their results after each, and return the exit code.

    A part whose data set is missing is skipped, which does not count as a failure.
    """
    results: Results = {}
    seconds: dict[str, int] = {}
    skipped: dict[str, str] = {}
    failed: dict[str, str] = {}
    about = _describe_machine() | {"seconds": seconds, "skipped": skipped, "failed": failed}
    _print(f"{about['processor']}, {about['cores']} cores, Python {about['python']}")
    file.parent.mkdir(exist_ok=True)
    for part, measure in measurements.items():
        _print(f"\n== {part}")
        started_at = time.monotonic()
        try:
            part_results = measure()
            _print(format_table(part_results).rstrip())
            results |= part_results
        except DataError as error:
            skipped[part] = str(error)
        except (Exception, SystemExit) as error:  # the benchmarks give up with SystemExit
            traceback.print_exc()
            failed[part] = f"{type(error).__name__}: {error}"
        seconds[part] = round(time.monotonic() - started_at)
        _print(f"{part} took {seconds[part]} s")
        file.write_text(json.dumps({**results, "about": about}, indent=1) + "\n")

    missed = [name for name, result in results.items() if is_missed(name, result)]
    _print(f"\nThe results are in {file}.")
    for part, reason in skipped.items():
        _print(f"skipped {part}: {reason}")
    for part, reason in failed.items():
        _print(f"FAILED {part}: {reason}")
    for name in missed:
        comparison, limit, _ = BOUNDS[name]
        _print(f"MISSED {name}: {results[name]['value']:.4g}, but should be {comparison} {limit:g}")
    if failed or missed:
        return 1
    _print("No bound is missed.")
    return 0


def _describe_machine() -> dict[str, Any]:
    return {
        "processor": processor_name(Path("/proc/cpuinfo").read_text()),
        "machine": platform.machine(),
        "cores": os.cpu_count(),
        "load": os.getloadavg()[0],
        "python": platform.python_version(),
        "at": time.strftime("%Y-%m-%dT%H:%M:%SZ", time.gmtime()),
    }


def processor_name(cpuinfo: str) -> str:
    """Return the processor's name from the text of /proc/cpuinfo. A Raspberry Pi names only its board there."""
    match = re.search(r"^(?:model name|Model)\s*: (.+)$", cpuinfo, re.MULTILINE)
    return match[1] if match else platform.machine()


def _print(text: str) -> None:
    sys.stdout.write(f"{text}\n")
    sys.stdout.flush()


if __name__ == "__main__":
    sys.exit(main())
