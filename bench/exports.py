"""Measures the size, speed and accuracy of a model's ONNX export in each precision. Run it on an idle machine.

    python -m bench.exports [NAME ...]

A simulated fleet trains each example job. Every export then runs on the test data in onnxruntime, and its outputs are
compared with those of the torch model.

The exit code is 1 if the float32 export differs from torch by more than 1e-4, or if data is missing. The example
`mnist-cnn` needs MNIST in the folder FOGLEARN_DATA.
"""

from __future__ import annotations

import argparse
import os
import sys
import tempfile
import time
import timeit
from functools import partial
from pathlib import Path
from typing import Final, get_args

import numpy as np
import torch

import fog_learning
from fog_common.errors import FogError
from fog_common.files.store import load_file
from fog_common.wire.api.requests import ReadModel
from fog_common.wire.serving.deployment import Precision
from fog_learning.data.loading import load_dataset
from fog_learning.job.sections import job_spec
from fog_learning.serving.export.source import export_source
from fog_learning.serving.inference.onnx_sessions import runtime_session
from fog_learning.validation.job_reader import load_job
from fog_sim.costs import torch_backend
from fog_sim.links import PRESETS
from fog_sim.world import Simulation
from fogctl.show.output import write_line
from foglearn.result import with_model_card

EXAMPLES: Final = Path(__file__).parents[1] / "examples"
MAX_DIFFERENCE: Final = 1e-4
COLUMNS: Final = (
    "example",
    "weights",
    "bytes",
    "export, CPU s",
    "one row, µs",
    "accuracy",
    "points lost",
    "largest difference from torch",
)


def measure(example: str) -> bool:
    """Print one table row per precision, and return whether the float32 export is within MAX_DIFFERENCE of torch."""
    job = load_job(EXAMPLES / f"{example}.yaml")
    simulation = Simulation(4, PRESETS["lan"], torch_backend, seed=1)
    dataset = load_dataset(job.data.name, {}, os.environ)
    store = simulation.coordinator.files
    simulation.run(simulation.submit(job_spec(job)), 36_000.0)
    version = simulation.coordinator.ask(ReadModel(job.name)).version
    source = b"".join(with_model_card(memoryview(load_file(store, version.source)), version.card))
    batches = np.array_split(dataset.test_x.astype(np.float32), 100)
    within_bound = True
    with tempfile.TemporaryDirectory() as folder, torch.no_grad():
        Path(folder, "result").write_bytes(source)
        module = fog_learning.load(Path(folder, "result"))
        expected = np.concatenate([module(torch.from_numpy(batch)).numpy() for batch in batches])
    for precision in get_args(Precision):
        started_at = time.process_time()
        if precision == "float32":
            content, points_lost = export_source(source).full_model_bytes, ""
        else:
            model = {"registry": version.ref, "precision": precision}
            spec = {
                "name": precision,
                "method": {"name": "export"},
                "model": model,
                "data": {"name": job.data.name},
                "nodes": {"count": 1},
            }
            if reason := simulation.run(simulation.submit({**spec, "seed": job.seed}), 600.0)["why"]:
                _print_row(example, precision, reason)
                continue
            simulation.kernel.run(simulation.kernel.now + 10.0)  # the coordinator checks the files
            export = simulation.coordinator.ask(ReadModel(job.name)).version.exports[precision]
            content, points_lost = load_file(store, export.whole), f"{100 * export.lost['accuracy']:.2f}"
        cpu_s = time.process_time() - started_at
        run = partial(runtime_session(content).run, None)
        outputs = np.concatenate([run({"input": batch})[0] for batch in batches])
        row_s = np.median(timeit.repeat(partial(run, {"input": batches[0][:1]}), number=1, repeat=2000))
        accuracy = (outputs.argmax(1) == dataset.test_y).mean()
        difference = np.abs(outputs - expected).max()
        _print_row(
            example,
            precision,
            f"{len(content)}",
            f"{cpu_s:.2f}",
            f"{1e6 * row_s:.0f}",
            f"{accuracy:.4f}",
            points_lost,
            f"{difference:.1e}",
        )
        if precision == "float32":
            within_bound = bool(difference <= MAX_DIFFERENCE)
    return within_bound


def _print_row(*cells: str) -> None:
    write_line(f"| {' | '.join(cells)} |")


def main() -> int:
    parser = argparse.ArgumentParser(description=__doc__, formatter_class=argparse.RawDescriptionHelpFormatter)
    parser.add_argument(
        "examples",
        nargs="*",
        metavar="NAME",
        default=["digits", "mnist-cnn"],
        help="a job file of examples/ that learns classes",
    )
    examples = parser.parse_args().examples
    _print_row(*COLUMNS)
    _print_row(*["---"] * len(COLUMNS))
    try:
        within_bounds = [measure(example) for example in examples]
        return 0 if all(within_bounds) else 1
    except FogError as error:
        raise SystemExit(f"bench: {error}") from None


if __name__ == "__main__":
    sys.exit(main())
