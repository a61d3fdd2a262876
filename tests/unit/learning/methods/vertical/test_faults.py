"""Sources, segments and the junction die and come back: the model is that of one process with the same sources in the
same rounds.
"""

from __future__ import annotations

from pathlib import Path
from random import Random

import pytest
import torch

from fog_common.wire.control.slots import Slots
from fog_learning.training.backends.torch import TorchBackend
from support import uncut
from support.churn import ChurningRun
from support.few import tiered_cases
from support.reference_network import job_for, train_reference
from support.uncut import max_relative_error

SOURCES, STEPS, ROUND = 3, 60, 5


@pytest.fixture(scope="module")
def toy(tmp_path_factory: pytest.TempPathFactory) -> Path:
    return uncut.write_toy_data(tmp_path_factory.mktemp("toy"))


def run(
    toy: Path,
    events: dict[int, tuple[str, bool]],
    optimizer: str = "adam",
    order: Random | None = None,
    **method: object,
) -> tuple[ChurningRun, float]:
    """The run, and the largest relative distance of its rounds' losses from those of one process."""
    job = job_for(
        "mlp", optimizer, SOURCES, "float64", steps=STEPS, round_steps=ROUND, junction={"before": 2}, **method
    )
    backend = TorchBackend(job, {f"source-{slot}": slot for slot in range(SOURCES)}, SOURCES, {"toy": str(toy)}, env={})
    churning = ChurningRun(job, backend, SOURCES)
    churning.order_rng = order
    churning.drive(events)
    assert sorted(churning.closed_rounds) == list(range(1, STEPS // ROUND + 1)), "every round is closed"
    absent = {
        number: [slot for slot in range(SOURCES) if not Slots.in_bits(slot, record.slots)]
        for number, record in churning.closed_rounds.items()
    }
    losses, _ = train_reference(job, backend, 2, SOURCES, lambda step: absent[(step - 1) // ROUND + 1])
    means = [sum(losses[first : first + ROUND]) / ROUND for first in range(0, STEPS, ROUND)]
    return churning, max_relative_error(
        [churning.closed_rounds[number].numbers["loss"] for number in sorted(churning.closed_rounds)], means
    )


@pytest.mark.thorough
def test_a_source_that_returns_in_time_changes_nothing(toy: Path) -> None:
    churning, distance = run(toy, {400: ("source-1", True), 401: ("source-1", False)})
    assert all(record.updates == SOURCES for record in churning.closed_rounds.values())
    assert distance < 1e-9


@pytest.mark.thorough
def test_a_lost_source_counts_as_zero_until_it_is_back(toy: Path) -> None:
    churning, distance = run(toy, {400: ("source-1", True), 700: ("source-1", False)})
    assert {record.updates for record in churning.closed_rounds.values()} == {SOURCES - 1, SOURCES}
    assert distance < 1e-9


@pytest.mark.thorough
def test_a_source_absent_beyond_forget_after_rejoins_with_new_junction_columns(toy: Path) -> None:
    events = {300: ("source-1", True), 650: ("source-1", False)}
    churning, distance = run(toy, events, sources={"forget_after": 5})
    assert {record.updates for record in churning.closed_rounds.values()} == {SOURCES - 1, SOURCES}
    assert distance > 1e-6, "the columns of the junction were removed"
    assert "junction.columns.1" in churning.weights()


@pytest.mark.parametrize("seed", tiered_cases(range(40), 0, 2))
def test_any_order_of_crashes_and_rejoins_gives_the_single_process_losses(toy: Path, seed: int) -> None:
    random = Random(seed)
    tasks = ["source-0", "source-1", "source-2", "junction", "segment"]
    events = {random.randrange(60, 1500): (random.choice(tasks), random.random() < 0.6) for _ in range(10)}
    _, distance = run(toy, events, order=random, stages=["head"], share_branches_every=random.choice((0, 3)))
    assert distance < 1e-9


@pytest.mark.thorough
def test_weights_are_finite_after_a_run_without_faults(toy: Path) -> None:
    churning, _ = run(toy, {})
    assert all(bool(torch.isfinite(tensor).all()) for tensor in churning.weights().values())
