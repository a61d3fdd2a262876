"""Measures accuracy and bytes on MNIST for each codec that can compress the activations of a split model.

    python -m bench.cut_codecs [fcddt] [fpl] [serve]

A model is a sequence of named blocks (c1, c2, f1 …), and a cut is the place where it is split between two nodes. Each
part runs in the simulator with three seeds, and takes some minutes.

- `fcddt` trains by Fog Computing-based Decomposed Deep Training (Qian and Barzegaran 2021), a form of split learning.
- `fpl` trains by Flexible Parallel Learning (Malandrino and Chiasserini 2021). Two nodes see different versions of each
  image, and a junction layer joins their activations.
- `serve` trains an uncut model, and applies the codec only during inference.
"""

from __future__ import annotations

import os
import sys
from collections.abc import Iterator
from statistics import mean
from typing import Any, Final

import msgspec
import numpy as np

from fog_common.wire.api.requests import ReadJob
from fog_lab.papers.inference.early_exit_runs import LIMIT_S, ExitSetup
from fog_learning.core.arrays import Array
from fog_learning.core.costs.cut_codecs import CutCodec, cut_codec_name
from fog_learning.data.loading import load_dataset
from fog_learning.job.compression import CodecChoice
from fog_learning.serving.export.probe import ProbeSession
from fog_learning.serving.inference.segments import pack_rows, unpack_rows
from fog_sim.costs import torch_backend
from fog_sim.links import PRESETS
from fog_sim.world import Simulation

CODECS: Final[tuple[CutCodec, ...]] = (
    "float32",
    "int8",
    *(CodecChoice(quantize=bits) for bits in (4, 2, 1)),
    CodecChoice(topk=0.1),
    CodecChoice(ternary=0.1),
)
SEEDS: Final = (1, 2, 3)
ROUNDS: Final = 10
"""Each round has 20 steps."""
SERVED_CUTS: Final = ("c1", "c2")
JOBS: Final[dict[str, dict[str, Any]]] = {
    "fcddt": {"method": {"name": "fcddt", "cut": "c1"}, "data": {"name": "mnist"}},
    "fpl": {
        "method": {"name": "fpl", "junction": {"before": "f1"}},
        "data": {"name": "mnist", "views": {"plain": "none", "mirrored": "horizontal_flip"}},
    },
}
SMALL_CNN: Final = {"name": "cnn", "channels": [8, 16], "hidden": 64}


def measure_training(method: str, codec: CutCodec, seed: int) -> tuple[float, float]:
    """Return the test accuracy, and the bytes of the tensors that are sent in one training step."""
    simulation = Simulation(2, PRESETS["lan"], torch_backend, seed=seed)
    train = {"rounds": ROUNDS, "batch_size": 32, "optimizer": "adam", "lr": 0.002}
    job = {
        **JOBS[method],
        "name": "cut",
        "model": SMALL_CNN,
        "train": train,
        "evaluation": {"every": ROUNDS},
        "seed": seed,
    }
    name = simulation.submit(job | {"method": job["method"] | {"wire": msgspec.to_builtins(codec)}})
    accuracy = simulation.run(name, LIMIT_S)["metrics"]["accuracy"]
    step_bytes = simulation.coordinator.ask(ReadJob(name)).step_bytes
    assert step_bytes is not None and step_bytes.tensors is not None
    return float(accuracy), step_bytes.tensors


def measure_serving(seed: int) -> Iterator[tuple[str, tuple[float, float]]]:
    """Yield (title, (test accuracy, bytes sent per example)) for each cut and codec.

    The model is trained uncut, and exported as one ONNX file per block.
    """
    files = ExitSetup(data="mnist", model=SMALL_CNN, nodes=2, rounds=5).train_and_export(seed)
    dataset = load_dataset("mnist", {}, os.environ)
    block_names = list(files.export.blocks)
    blocks = [ProbeSession(files.contents[file.digest]) for file in files.export.blocks.values()]

    def run_blocks(sessions: list[ProbeSession], rows: Array) -> Array:
        for session in sessions:
            rows = session.run({session.inputs[0].name: rows})[0]
        return rows

    for cut in SERVED_CUTS:
        cut_index = block_names.index(cut) + 1
        tensor = files.export.borders[cut].tensor
        batches = [run_blocks(blocks[:cut_index], rows) for rows in np.array_split(dataset.test_x, 100)]
        for codec in map(cut_codec_name, CODECS):
            sent = [pack_rows(rows, codec) for rows in batches]
            answers = np.concatenate(
                [run_blocks(blocks[cut_index:], unpack_rows(rows, tensor, codec)).argmax(1) for rows in sent]
            )
            yield f"{cut}, {codec}", (float((answers == dataset.test_y).mean()), len(sent[0].data) / sent[0].count)


def _print_row(title: str, runs: list[tuple[float, float]]) -> None:
    percentages = [100 * accuracy for accuracy, _ in runs]
    sys.stdout.write(
        f"{title:<26} {mean(percentages):6.2f} % ({min(percentages):.2f} to {max(percentages):.2f}) "
        f"{runs[0][1]:>10.0f} B\n"
    )
    sys.stdout.flush()


def main(parts: list[str]) -> None:
    for part in parts:
        if part in JOBS:
            for codec in CODECS:
                _print_row(f"{part}, {cut_codec_name(codec)}", [measure_training(part, codec, seed) for seed in SEEDS])
        else:
            by_seed = [dict(measure_serving(seed)) for seed in SEEDS]
            for title in by_seed[0]:
                _print_row(f"serve, {title}", [metrics[title] for metrics in by_seed])


if __name__ == "__main__":
    main(sys.argv[1:] or [*JOBS, "serve"])
