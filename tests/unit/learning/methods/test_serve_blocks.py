"""Tests of the serving ops on blocks of real models: any chain gives the full model's answer, with or without early
exits.
"""

from __future__ import annotations

from collections.abc import Sequence
from itertools import combinations, pairwise
from typing import Any

import numpy as np
import pytest
from msgspec.structs import replace

from fog_common.files.store import MemoryFileStore
from fog_common.wire.serving.deployment import EarlyExit, Release
from fog_learning.core.backend import open_backend
from fog_learning.models import MODELS
from fog_learning.serving.export.files import ExportFiles, build_export_files
from fog_learning.serving.export.precision import with_float16, with_int8
from fog_learning.serving.export.probe import ProbeSession
from fog_learning.serving.export.result import build_result_model
from fog_learning.serving.inference.messages import InferTensor
from fog_learning.serving.inference.scores import confidence
from fog_learning.serving.inference.split_messages import StageOutput
from fog_learning.validation.job_reader import job_from
from support.exported import small_export, small_result
from support.serving import serving_job

SHAPES = {"mlp": (12,), "vgg16": (3, 32, 32), "alexnet": (3, 96, 96)}


class Chains:
    """One export, run by the ops as the tasks of a chain run it."""

    def __init__(self, files: ExportFiles, exits: Sequence[EarlyExit] = (), activations: str = "float32") -> None:
        self.blocks, self._activations = len(files.export.borders), activations
        self._release, self._files = Release(1, files.export, exits=tuple(exits)), MemoryFileStore()
        for content in files.contents.values():
            self._files.put(content)
        self._backend = open_backend("onnx", job_from(serving_job()), {}, 1)
        self._full_session = self._session(0, self.blocks)  # it keeps the graphs open
        self._known: dict[tuple[int, int, StageOutput], StageOutput] = {}
        self.sent_bytes = 0

    def cuts(self) -> list[tuple[int, ...]]:
        return [cut for hops in range(4) for cut in combinations(range(self.blocks), hops)]

    def answer(self, rows: Any, cut: tuple[int, ...]) -> tuple[int, Any]:
        """Return how many rows have exited early, and the scores of all."""
        entry_blocks, *segments = pairwise((0, *cut, self.blocks))
        entry = self._session(*entry_blocks)
        started = self._run("begin", entry, [(InferTensor("input", "FP32", rows.shape, rows.tobytes()),)])
        run, self.sent_bytes = started.first, 0
        for first, end in segments:
            if (sent := StageOutput(run.tensors)).tensors:
                self.sent_bytes += sent.size_bytes
                if (first, end, sent) not in self._known:
                    self._known[first, end, sent] = self._run("advance", self._session(first, end), sent)
                later = self._known[first, end, sent]
                run = replace(later, exits=run.exits + later.exits)
        assert run.is_result_of(len(rows), self._release.export)
        ((scores,),) = self._run("finish", entry, (started.batch, [run]))
        return run.exited_rows, np.frombuffer(scores.data, np.float32).reshape(scores.shape)

    def _run(self, op: str, session: Any, argument: Any) -> Any:
        numbers = {"batch": 1, "activations": self._activations}
        return self._backend.run(op, "t", {"session": session, "argument": argument}, numbers)[0]["result"]

    def _session(self, first: int, end: int) -> Any:
        numbers = {"first": first, "end": end, "max_batch": 64, "run_bytes": 1 << 28}
        outputs, _ = self._backend.run("load_blocks", "t", {"argument": self._release, "files": self._files}, numbers)
        assert not outputs["result"]
        return outputs["session"]


def random_rows(shape: tuple[int, ...], rows: int = 2) -> Any:
    return np.random.default_rng(0).normal(size=(rows, *shape)).astype(np.float32)


def assert_equal_at_every_cut(files: ExportFiles, rows: Any) -> None:
    chains, uncut = Chains(files), ProbeSession(files.full_model_bytes).run({"input": rows})[0]
    assert np.ptp(uncut) > 1e-3
    for cut in chains.cuts():
        assert np.abs(chains.answer(rows, cut)[1] - uncut).max() <= 1e-6, cut


@pytest.mark.thorough
@pytest.mark.parametrize(
    "name",
    [pytest.param(name, marks=[pytest.mark.slow] * (name == "vgg16")) for name in MODELS if name != "autoencoder"],
)
def test_every_cut_into_up_to_four_segments_equals_the_full_model(name: str):
    shape = SHAPES.get(name, (1, 28, 28))
    assert_equal_at_every_cut(small_export(shape=shape, model={"name": name}), random_rows(shape))


@pytest.mark.parametrize("precision", ["float16", "int8"])
def test_every_cut_equals_the_full_model_with_float16_or_int8_weights(precision: Any):
    model, rows = (
        build_result_model(small_result(shape=(1, 12, 12), model={"name": "cnn"})),
        random_rows((1, 12, 12), 20),
    )
    assert_equal_at_every_cut(
        build_export_files(
            with_int8(model, [{"input": rows}]) if precision == "int8" else with_float16(model), precision
        ),
        rows,
    )


@pytest.mark.parametrize(
    ("activations", "value_bytes", "error"), [("float32", 4, 0.0), ("float16", 2, 1e-4), ("int8", 1, 1e-3)]
)
def test_smaller_activations_save_bytes_and_integer_images_travel_losslessly(
    activations: str, value_bytes: int, error: float
):
    files = small_export(shape=(1, 12, 12), model={"name": "cnn"})
    chains, rows = Chains(files, activations=activations), random_rows((1, 12, 12), 3)
    uncut = chains.answer(rows, ())[1]
    assert error / 100 <= np.abs(chains.answer(rows, (1,))[1] - uncut).max() <= error
    assert chains.sent_bytes == 3 * (16 * 6 * 6 * value_bytes + 8 * (activations == "int8"))
    for inputs, size in ((rows, 4), (np.rint(np.abs(rows) * 50), 1)):
        uncut = chains.answer(inputs, ())[1]
        assert np.array_equal(chains.answer(inputs, (0,))[1], uncut) and chains.sent_bytes == 3 * 144 * size


def test_a_row_leaves_at_its_first_confident_exit_wherever_the_model_is_cut():
    files = small_export(shape=(1, 12, 12), model={"name": "cnn", "exits": ["c1", "c2"]})
    export, rows = files.export, 20 * random_rows((1, 12, 12), 40)
    value, heads = rows, {}
    for name, file in export.blocks.items():
        block = ProbeSession(files.contents[file.digest])
        value = block.run({block.inputs[0].name: value})[0]
        if name in export.exits:
            heads[name] = ProbeSession(files.contents[export.exits[name].file.digest]).run(
                {block.outputs[0].name: value}
            )[0]
    exits = [EarlyExit(name, float(np.quantile(confidence(scores), 0.6))) for name, scores in heads.items()]
    first, second = (confidence(heads[each.block]) >= each.threshold for each in exits)
    assert first.any() and (second & ~first).any() and not (first | second).all()
    expected = np.where(first[:, None], heads["c1"], np.where(second[:, None], heads["c2"], value))
    chains = Chains(files, exits)
    for cut in chains.cuts():
        exited_rows, scores = chains.answer(rows, cut)
        assert exited_rows == (first | second).sum() and np.abs(scores - expected).max() <= 1e-6, cut
    chains.answer(rows, (1,))
    assert chains.sent_bytes == (~first).sum() * 16 * 6 * 6 * 4
