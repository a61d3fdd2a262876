"""The optional keys of `train`, against a loop in plain torch."""

from __future__ import annotations

from collections.abc import Callable
from math import ceil
from typing import Any

import numpy as np
import pytest
import torch
from msgspec.structs import replace
from torch.nn.functional import cross_entropy
from torch.optim import lr_scheduler

from fog_common.errors import ConfigError
from fog_learning.job.lr_schedule import Schedule
from fog_learning.job.sections import Data, Partition, Train
from fog_learning.training.backends.torch import TorchBackend
from fog_learning.training.optimizers import optimizer_step
from support.backends import JOB, backend_for, gridded, initial_weights_of, weights_equal

pytestmark = pytest.mark.thorough
SLOT, STEPS, ROUNDS = 2, 6, 5
WEIGHTS = tuple(0.5 + k / 4 for k in range(10))


def backend_with(dtype: str = "float64", data: Data = JOB.data, **keys: Any) -> TorchBackend:
    return backend_for(replace(JOB, data=data, train=Train(rounds=ROUNDS, dtype=dtype, **keys)))


def trained(backend: TorchBackend, slot: int = SLOT, number: int = 2) -> tuple[Any, dict[str, float]]:
    outputs, numbers = backend.run(
        "train", f"t{slot}", {"weights": initial_weights_of(backend)}, {"round": number, "steps": STEPS}
    )
    return outputs["weights"], numbers


def plain(
    backend: TorchBackend,
    steps: range = range(STEPS, 2 * STEPS),
    optimizer: Callable[[Any], Any] = lambda parameters: torch.optim.SGD(parameters, lr=0.1),
    rates: list[float] | None = None,
    clip: float | None = None,
    half: bool = False,
    **loss: Any,
) -> dict[str, torch.Tensor]:
    module = backend.models.build_module()
    algorithm = optimizer(module.parameters())
    for step in steps:
        x, y = backend.batches.batch_at(SLOT, step)
        algorithm.zero_grad()
        with torch.autocast("cpu", torch.bfloat16, enabled=half):
            value = cross_entropy(module(x), y, **loss)
        value.backward()
        if clip is not None:
            assert torch.nn.utils.clip_grad_norm_(module.parameters(), clip) > clip
        if rates is not None:
            algorithm.param_groups[0]["lr"] = rates[step]
        algorithm.step()
    return module.state_dict()


def assert_same(ours: Any, theirs: Any) -> None:
    torch.testing.assert_close(dict(ours), dict(theirs), rtol=1e-12, atol=1e-14)


def torch_rates(make: Callable[[Any], Any]) -> list[float]:
    optimizer = torch.optim.SGD([torch.zeros(1, requires_grad=True)], lr=0.1)
    scheduler, rates = make(optimizer), []
    for _ in range(ROUNDS * STEPS):
        rates.append(optimizer.param_groups[0]["lr"])
        optimizer.step()
        scheduler.step()
    return rates


def warmup(optimizer: Any) -> Any:
    return lr_scheduler.LinearLR(optimizer, start_factor=1 / 10, total_iters=9)


@pytest.mark.parametrize(
    ("schedule", "make"),
    [
        ("cosine", lambda o: lr_scheduler.CosineAnnealingLR(o, 30)),
        (
            Schedule("cosine", 1.5, 0.01),
            lambda o: lr_scheduler.SequentialLR(o, [warmup(o), lr_scheduler.CosineAnnealingLR(o, 21, 0.01)], [9]),
        ),
        (Schedule("step", every=2), lambda o: lr_scheduler.StepLR(o, 12)),
        (
            Schedule("step", 1.5, every=1, factor=0.5),
            lambda o: lr_scheduler.ChainedScheduler([warmup(o), lr_scheduler.StepLR(o, 6, 0.5)]),
        ),
        (Schedule("constant", 1.5), warmup),
    ],
)
def test_a_schedule_runs_over_the_whole_job_as_torchs_does(schedule: Any, make: Callable[[Any], Any]):
    backend, rates = backend_with(schedule=schedule), torch_rates(make)
    assert [backend.job.train.lr_schedule.lr_at(0.1, step, STEPS, ROUNDS) for step in range(30)] == pytest.approx(
        rates, rel=1e-12
    )
    assert_same(trained(backend, number=4)[0], plain(backend, range(18, 24), rates=rates))


def test_a_cosine_schedule_stays_at_min_lr_after_its_end():
    assert Schedule("cosine", min_lr=0.01).lr_at(0.1, 100, STEPS, ROUNDS) == 0.01


@pytest.mark.parametrize(
    ("keys", "theirs"),
    [
        (
            {"optimizer": "adamw", "lr": 0.01, "weight_decay": 0.3},
            {"optimizer": lambda p: torch.optim.AdamW(p, lr=0.01, weight_decay=0.3)},
        ),
        ({"clip_norm": 0.05}, {"clip": 0.05}),
        ({"clip_norm": 1e3}, {}),
        (
            {"clip_norm": 0.05, "weight_decay": 0.1},
            {"clip": 0.05, "optimizer": lambda p: torch.optim.SGD(p, lr=0.1, weight_decay=0.1)},
        ),
        ({"label_smoothing": 0.2}, {"label_smoothing": 0.2}),
        ({"class_weights": WEIGHTS}, {"weight": torch.tensor(WEIGHTS).double()}),
        (
            {"class_weights": WEIGHTS, "label_smoothing": 0.2},
            {"weight": torch.tensor(WEIGHTS).double(), "label_smoothing": 0.2},
        ),
    ],
)
def test_each_train_option_matches_a_plain_torch_loop(keys: dict[str, Any], theirs: dict[str, Any]):
    backend = backend_with(**keys)
    assert_same(trained(backend)[0], plain(backend, **theirs))


def test_balanced_weights_follow_the_nodes_own_rows_even_if_it_lacks_classes():
    backend = backend_with(class_weights="balanced", data=Data(partition=Partition("dirichlet", alpha=0.2)))
    labels = backend.rows.train(SLOT).y.numpy()
    present, counts = np.unique(labels, return_counts=True)
    weight = np.zeros(10)
    weight[present] = len(labels) / (len(present) * counts)
    assert 1 < len(present) < 10
    assert_same(trained(backend)[0], plain(backend, weight=torch.from_numpy(weight)))


def test_class_weights_for_another_number_of_classes_fail_the_preflight():
    backend = backend_with(class_weights=(1.0, 2.0))
    assert "train.class_weights: 2 weights for 10 classes" in backend.preflight()[0]
    with pytest.raises(ConfigError, match="2 weights for 10 classes"):
        trained(backend)


def test_bfloat16_is_autocast_and_leaves_the_weights_in_float32():
    backend = backend_with("float32", precision="bfloat16")
    weights = trained(backend)[0]
    assert {tensor.dtype for tensor in weights.values()} == {torch.float32}
    assert weights_equal(weights, gridded(plain(backend, half=True)))
    assert not weights_equal(weights, trained(backend_with("float32"))[0])


def test_keys_at_their_neutral_values_change_no_bit():
    neutral = backend_with("float32", precision="float32", label_smoothing=0.0, schedule="constant")
    assert weights_equal(trained(neutral)[0], trained(backend_with("float32"))[0])


def test_with_epochs_a_node_with_more_rows_takes_more_steps():
    backend = backend_with(local_epochs=2)
    steps = [ceil(2 * len(backend.rows.train(slot)) / 32) for slot in range(4)]
    assert [trained(backend, slot)[1]["steps"] for slot in range(4)] == steps and len(set(steps)) > 1
    assert_same(trained(backend)[0], plain(backend, range(steps[SLOT], 2 * steps[SLOT])))


@pytest.mark.parametrize(("epochs", "rows", "steps"), [(1, 64, 2), (1, 65, 3), (3, 5, 3), (0.1, 960, 3), (1e-12, 5, 1)])
def test_epochs_are_rounded_up_to_whole_batches(epochs: float, rows: int, steps: int):
    assert Train(local_epochs=epochs).steps_for(rows, 10) == steps


def test_clipping_scales_a_gradient_that_two_parameters_share_once():
    gradient, parameters = torch.ones(2), {"a": torch.zeros(2), "b": torch.zeros(2)}
    optimizer_step(parameters.items(), [gradient, gradient], {}, Train(clip_norm=1.0), 1.0, 1)
    assert torch.cat(list(parameters.values())).tolist() == pytest.approx([-0.5] * 4, rel=1e-5)


def test_the_evaluation_is_not_weighted_smoothed_or_in_bfloat16():
    backends = (
        backend_with("float32"),
        backend_with("float32", class_weights=WEIGHTS, label_smoothing=0.2, precision="bfloat16"),
    )
    one, other = (
        backend.run("evaluate", "server", {"weights": initial_weights_of(backend)}, {})[1] for backend in backends
    )
    assert one == other
