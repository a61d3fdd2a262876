"""Checks of updates, and rules that withstand hostile ones, against plain formulas."""

from __future__ import annotations

from itertools import pairwise
from typing import Any

import numpy as np
import pytest
import torch
from msgspec.structs import replace

from fog_common.errors import OpError
from fog_learning.core.torch_weights import Weights
from fog_learning.strategies import robust
from fog_learning.training.backends.torch import TorchBackend
from support.backends import JOB, backend_for, gridded, initial_weights_of, weights_equal

SHARED = backend_for()
PEERS = backend_for(replace(JOB, method={"name": "gossip"}))


def updates(count: int, hostile: int = 0) -> tuple[Weights, list[Weights]]:
    """(the round's weights, updates near them; the last `hostile` ones are far away)."""
    like, rng = initial_weights_of(SHARED), torch.Generator().manual_seed(5)
    near = [
        Weights({name: each + 0.01 * torch.randn(each.shape, generator=rng) for name, each in like.items()})
        for _ in range(count - hostile)
    ]
    far = [Weights({name: each - 50.0 - i for name, each in like.items()}) for i in range(hostile)]
    return like, [gridded(each) for each in (*near, *far)]


def combined(
    rule: str, like: Weights, given: list[Weights], byzantine: int = 0, clip: float = 0.0, n: list[int] | None = None
) -> tuple[Weights, float]:
    numbers: dict[str, Any] = {"rule": rule, "byzantine": byzantine, "clip": clip, "updates": len(given)}
    numbers |= {f"n{i}": (n or [10] * len(given))[i] for i in range(len(given))}
    outputs, measured = SHARED.run(
        "combine", "s", {"like": like, **{f"add{i}": each for i, each in enumerate(given)}}, numbers
    )
    return outputs["weights"], measured["median"]


def flat(weights: Weights) -> np.ndarray[Any, Any]:
    return np.concatenate([weights[name].double().numpy().ravel() for name in sorted(weights)])


@pytest.mark.parametrize("span", [1, robust.BLOCK_VALUES])
def test_every_rule_matches_its_formula_for_any_block_size(span: int, monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(robust, "BLOCK_VALUES", span)
    like, given = updates(9, hostile=2)
    rows, base = np.stack([flat(each) for each in given]), flat(like)
    distances = ((rows[:, None] - rows[None]) ** 2).sum(2)
    scores = np.sort(distances, axis=1)[:, 1 : 9 - 2 - 1].sum(1)
    lengths = np.sqrt(((rows - base) ** 2).sum(1))
    n = np.arange(1, 10)
    factors = n / n.sum() * np.minimum(1, np.median(lengths) / lengths)
    wanted = {
        "median": np.median(rows, axis=0),
        "trimmed_mean": np.sort(rows, axis=0)[2:7].mean(0),
        "krum": rows[scores.argmin()],
        "multi_krum": rows[np.argsort(scores)[:5]].mean(0),
        "clipped": base + factors @ (rows - base),
    }
    for rule, model in wanted.items():
        found, fell_back = combined(
            rule, like, given, byzantine=2 if rule in ("trimmed_mean", "krum", "multi_krum") else 0, n=n.tolist()
        )
        assert np.abs(flat(found) - model).max() < 1e-6, rule
        assert not fell_back


def test_a_rule_with_too_few_updates_falls_back_to_the_median_and_reports_it() -> None:
    like, given = updates(5, hostile=1)
    assert combined("krum", like, given, byzantine=1)[1] == 0.0
    found, fell_back = combined("krum", like, given[1:], byzantine=1)
    assert fell_back == 1.0 and weights_equal(found, combined("median", like, given[1:])[0])


def spoiled(like: Weights, **changes: Any) -> Weights:
    return Weights({**like, **changes})


def test_an_update_that_does_not_fit_the_rounds_weights_is_refused_and_changes_nothing() -> None:
    like, given = updates(3)
    name = next(iter(like))
    total = SHARED.run("accumulate", "s", {"add": given[0], "like": like}, {"n": 5})[0]["sum"]
    before = {key: each.clone() for key, each in total.items()}
    nan = like[name].clone()
    nan.view(-1)[-1] = float("nan")
    for bad, reason in (
        (Weights({"w": torch.ones(1)}), "not a tensor of the model|is missing"),
        (spoiled(like, **{name: torch.ones(1)}), "the model has float32"),
        (spoiled(like, **{name: like[name].double()}), "is float64"),
        (spoiled(like, **{name: nan}), "holds NaN or infinity"),
        (spoiled(like, **{name: torch.full_like(like[name], -torch.inf)}), "holds NaN or infinity"),
        (spoiled(like, **{"#n": torch.tensor(1e9)}), "'#n' is not a tensor of the model"),
    ):
        for op, numbers in (("accumulate", {"n": 5}), ("vet", {})):
            with pytest.raises(OpError, match=reason):
                SHARED.run(op, "s", {"sum": total, "add": bad, "like": like}, numbers)
        assert weights_equal(total, before)
        assert weights_equal(combined("median", like, [*given, bad])[0], combined("median", like, given)[0]), (
            "left out at the end, too"
        )


def test_the_largest_float32_values_pass_the_finiteness_check() -> None:
    like = initial_weights_of(SHARED)
    SHARED.run(
        "vet",
        "s",
        {"add": Weights({name: torch.full_like(each, 3e38) for name, each in like.items()}), "like": like},
        {},
    )


def mixed(backend: TorchBackend, other: Weights, mine: Weights, **numbers: float) -> tuple[Weights, dict[str, float]]:
    pair = backend.run("pair", "t", {"weights": mine}, {"n": 1})[0]
    outputs, measured = backend.run("mix", "t", {**pair, "from0": other}, {"w0": 0.5, **numbers})
    return outputs["value"], measured


def test_a_non_finite_neighbour_is_ignored_and_a_distant_one_is_clipped() -> None:
    like, (near, far) = updates(2, hostile=1)
    value, measured = mixed(PEERS, Weights({name: each * torch.nan for name, each in like.items()}), near)
    assert measured == {"bad": 1.0} and np.array_equal(flat(value), flat(near))
    moved = [
        np.linalg.norm(flat(mixed(PEERS, far, near, clip=clip, m=1, m0=1)[0]) - flat(near)) for clip in (0.5, 1.0, 1e9)
    ]
    assert moved[:2] == [pytest.approx(0.25, rel=1e-5), pytest.approx(0.5, rel=1e-5)]
    assert all(a < b for a, b in pairwise(moved))
