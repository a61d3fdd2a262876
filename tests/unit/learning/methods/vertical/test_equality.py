"""Distributed training of a multi-source model gives the same losses as one process, wherever the model is divided."""

from __future__ import annotations

from collections.abc import Iterator
from pathlib import Path
from typing import Any

import pytest
import torch

from fog_learning.job.sections import JobFile
from fog_learning.training.backends.torch import TorchBackend
from fog_learning.validation.job_reader import job_from
from support import uncut
from support.few import tiered_cases
from support.inline import InlineRun
from support.reference_network import job_for, train_reference
from support.uncut import MODELS, OPTIMIZERS, STEPS, TOLERANCES, max_relative_error


@pytest.fixture(scope="module", autouse=True)
def one_thread() -> Iterator[None]:
    before = torch.get_num_threads()
    torch.set_num_threads(1)
    yield
    torch.set_num_threads(before)


@pytest.fixture(scope="module")
def toy(tmp_path_factory: pytest.TempPathFactory) -> Path:
    return uncut.write_toy_data(tmp_path_factory.mktemp("toy"))


def backend_of(job: JobFile, toy: Path, sources: int) -> TorchBackend:
    return TorchBackend(job, {f"source-{slot}": slot for slot in range(sources)}, sources, {"toy": str(toy)}, env={})


def run(job: JobFile, toy: Path, sources: int) -> InlineRun:
    inline = InlineRun(job, backend_of(job, toy, sources), sources)
    inline.run()
    return inline


BLOCKS = {
    "mlp": ("fc1", "fc2", "fc3", "head"),
    "cnn": ("c1", "c2", "f1", "head"),
    "lenet5": ("c1", "c2", "f1", "f2", "head"),
}
PLACES = [(model, before) for model in MODELS for before in range(1, len(BLOCKS[model]))]
NAMES = list(OPTIMIZERS)
# every place of the junction with every optimiser; numbers of sources, means of the branches and further segments take turns
CASES = [
    (*place, NAMES[(i + turn) % 3], 1 + (i + 2 * turn) % 6, (0, 1, 4)[(i // 3 + turn) % 3], i % 3, dtype)
    for turn in range(3)
    for i, place in enumerate(PLACES)
    for dtype in STEPS
]
FIRST = [
    ("cnn", 2, "adam", 3, 4, 1, "float32"),
    ("mlp", 1, "momentum", 5, 0, 2, "float64"),
    ("lenet5", 4, "sgd", 2, 1, 0, "float32"),
]


def method(model: str, before: int, share: int, stages: int) -> dict[str, Any]:
    return {
        "junction": {"before": before},
        "share_branches_every": share,
        "stages": list(BLOCKS[model][before + 1 :][:stages]),
    }


@pytest.mark.parametrize(
    ("model", "before", "optimizer", "sources", "share", "stages", "dtype"), tiered_cases([*FIRST, *CASES], 0, 1)
)
def test_losses_are_those_of_one_process(
    toy: Path, model: str, before: int, optimizer: str, sources: int, share: int, stages: int, dtype: str
) -> None:
    job = job_for(model, optimizer, sources, dtype, **method(model, before, share, stages))
    expected, _ = train_reference(job, backend_of(job, toy, sources), before, sources)
    losses = run(job, toy, sources).measured["loss"]
    assert len(losses) == STEPS[dtype]
    assert max_relative_error(losses, expected) < TOLERANCES[dtype]


@pytest.mark.thorough
@pytest.mark.parametrize("dtype", tiered_cases(["float32", "float64"], 2, 1))
def test_rows_that_sources_lack_count_as_zeros(toy: Path, dtype: str) -> None:
    job = job_for("cnn", "momentum", 3, dtype, junction={"before": "f1"}, stages=["head"])
    backend = backend_of(job, toy, 3)
    for slot, every in enumerate((2, 3, 5)):  # each lacks others, and no row is lacking everywhere
        backend.rows.train(slot)
        ids, rows = backend.rows.main._ids[slot]
        has = ids % every != slot % every
        backend.rows.main._ids[slot] = ids[has], rows[has]
    expected, _ = train_reference(job, backend, 2, 3)
    inline = InlineRun(job, backend, 3)
    inline.run()
    assert max_relative_error(inline.measured["loss"], expected) < TOLERANCES[dtype]
    whole, _ = train_reference(job, backend_of(job, toy, 3), 2, 3)
    assert max_relative_error(expected, whole) > 1e-3, "the missing rows matter"


def test_the_cases_cover_every_junction_position_optimizer_and_source_count() -> None:
    assert {case[:3] for case in CASES} == {(*place, optimizer) for place in PLACES for optimizer in OPTIMIZERS}
    assert {case[3] for case in CASES} == set(range(1, 7))
    assert {case[4:6] for case in CASES} == {(share, stages) for share in (0, 1, 4) for stages in (0, 1, 2)}


def test_one_source_without_views_is_evaluated_on_the_test_set():
    job = {"name": "one", "method": {"name": "split"}, "model": {"name": "mlp"}, "data": {"name": "digits"}}
    job_file = job_from(job | {"train": {"rounds": 2}})
    backend = TorchBackend(job_file, {"source-0": 0, "junction": -1}, 1, env={})
    assert InlineRun(job_file, backend, 1).run().numbers["accuracy"] > 0.5
