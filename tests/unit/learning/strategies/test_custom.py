"""The op that runs a user's Strategy, what travels beside the model, and the built-in strategies as a user combines
them.
"""

from __future__ import annotations

import socket
from types import SimpleNamespace
from unittest.mock import patch

import numpy as np
import pytest

import foglearn
from fog_common.errors import OpError
from fog_learning.core.arrays import Arrays
from fog_learning.strategies import custom
from fog_learning.training.backends.strategy import StrategyProcess
from fog_learning.training.process import pipe
from fog_learning.training.process.strategy_child import StrategyHost
from fog_learning.validation.job_reader import job_from

JOB = job_from(
    {"name": "a", "method": {"name": "fedavg"}, "model": {"name": "mlp"}, "strategy": {"import": "mine:Mine"}}
)
BACKEND = SimpleNamespace(untrained_tensors=custom.UntrainedNames({"seen"}))


def model(*values: float) -> Arrays:
    return Arrays({"w": np.array(values, np.float32), "seen": np.array(4)})


def strategy_of(aggregate=lambda weights, updates, state: updates.mean(), **methods) -> foglearn.Strategy:
    """Both ends of a Strategy's pipe, in this process."""
    mine = type(
        "Mine",
        (foglearn.Strategy,),
        {name: staticmethod(each) for name, each in {"aggregate": aggregate, **methods}.items()},
    )
    with patch("sys.argv"):
        code = StrategyHost({"project": "", "reference": "mine:Mine", "arguments": {}, "seed": 0})
    code._import_reference = lambda reference: mine

    def request(name, groups, **values):
        worker, child = socket.socketpair()
        with worker, child:
            pipe.send(worker, values, groups)
            try:
                pipe.send(child, *getattr(code, name)(*pipe.receive(child)))
            except Exception as error:
                raise OpError(str(error)) from error
            return pipe.receive(worker)

    strategy = StrategyProcess(JOB, allow_models=["mine"])
    strategy._process = SimpleNamespace(request=request)
    return strategy


def run(strategy: foglearn.Strategy, numbers=None, **inputs) -> dict[str, Arrays]:
    inputs = {"strategy": strategy, "weights": model(1, 2), "mean": model(3, 6), **inputs}
    return custom.aggregate(
        BACKEND, "server", inputs, {"round": 2, "count": 3, "examples": 30.0, "slots": 5, **(numbers or {})}
    )[0]


def test_a_strategy_sees_the_round_and_changes_only_a_copy_of_its_state():
    def aggregate(weights, updates, state):
        assert (updates.round, len(updates), updates.examples, updates.slots, set(updates.buffers)) == (
            2,
            3,
            30.0,
            5,
            {"seen"},
        )
        state["calls"] += 1
        return {name: (weights[name].astype(float) + mean) / 2 for name, mean in updates.mean().items()}

    before = Arrays({"calls": np.array([1])})
    outputs = run(strategy_of(aggregate), state=before)
    assert outputs["weights"]["w"].tolist() == [2, 4] and outputs["weights"]["w"].dtype == np.float32
    assert (before["calls"], outputs["state"]["calls"]) == ([1], [2])


def test_each_update_comes_with_its_slot_and_one_that_does_not_fit_is_left_out():
    seen = []
    strategy = strategy_of(
        lambda weights, updates, state: (
            seen.extend((one.slot, one.examples, one.weights["w"][0]) for one in updates) or weights
        )
    )
    numbers = {"updates": 3, "n0": 5, "n1": 6, "n2": 7, "slot0": 1, "slot1": 3, "slot2": 4}
    run(strategy, numbers, add0=model(8, 0), add1=model(np.nan, 0), add2=model(9, 0))
    assert seen == [(1, 5, 8), (4, 7, 9)]


def test_config_and_extras_go_out_beside_the_model_and_extras_come_back():
    def aggregate(weights, updates, state):
        assert set(weights) == set(updates.mean()) == {"w", "seen"}
        state["c"] = updates.mean_extras()["c"] + 1
        return weights

    methods = {
        "configure": lambda round, state: {"lr": np.float32(1) / round, "phase": "warm"},
        "extras": lambda _, state: {"c": state.get("c", 0.0)},
    }
    strategy = strategy_of(aggregate, **methods)
    beside = custom.build_sidecar(strategy, model(1, 2), Arrays(), 1)
    assert custom.config_of(beside) == {"lr": 1.0, "phase": "warm"} and all(
        name in BACKEND.untrained_tensors for name in beside
    )
    back = custom.build_returned_sidecar(beside, {"c": np.array(7.0)})
    sent = run(strategy, {"round": 3}, weights=Arrays(model(1, 2) | beside), mean=Arrays(model(3, 6) | back))["weights"]
    assert (custom.config_of(sent)["lr"], custom.extras_of(sent), set(custom.model_of(sent))) == (
        0.25,
        {"c": 8.0},
        {"w", "seen"},
    )
    with pytest.raises(OpError, match=r"round\.extras in which 'c' is float64 \(2,\)"):
        custom.build_returned_sidecar(beside, {"c": np.zeros(2)})


@pytest.mark.parametrize(
    ("methods", "message"),
    [
        ({"aggregate": lambda weights, updates, state: None}, "aggregate gave a NoneType"),
        ({"aggregate": lambda weights, updates, state: {"w": weights["w"]}}, "'seen' is missing"),
        ({"aggregate": lambda weights, updates, state: model(1, 2, 3)}, r"'w' is float32 \(3,\)"),
        ({"aggregate": lambda weights, updates, state: model(1, np.inf)}, "NaN or infinity"),
        ({"aggregate": lambda weights, updates, state: weights["w"].fill(0)}, "read-only"),
        ({"aggregate": lambda weights, updates, state: list(updates)}, "set `aggregation: each`"),
        ({"aggregate": lambda weights, updates, state: state.update(a="text") or weights}, "gave str as 'a' in state"),
        (
            {"configure": lambda round, state: {"lr": 0.1}},
            "configure returned values .* only a Learner reads them.* section `learner`",
        ),
        ({"extras": lambda weights, state: {"c": np.zeros(2)}}, "extras returned values that cannot reach the nodes"),
        ({"configure": lambda round, state: {"a": np.zeros(2)}}, "configure gave a ndarray as 'a'"),
        ({"configure": lambda round, state: {"a": np.nan}}, "only finite numbers"),
        ({"configure": lambda round, state: 0.1}, "configure returned a float"),
        ({"configure": lambda round, state: {"a": "x" * 600}}, "at most 512"),
        ({"extras": lambda weights, state: {"c": np.array(np.nan)}}, "NaN or infinity in 'c'"),
    ],
)
def test_a_mistake_of_the_strategy_is_named(methods, message):
    with pytest.raises(OpError, match=message):
        run(strategy_of(**methods))


def test_a_wrapper_passes_the_median_on_to_a_server_optimiser():
    class MedianFirst(foglearn.StrategyWrapper):
        needs_each_update = True

        def aggregate(self, weights, updates, state):
            return self.inner.aggregate(
                weights, updates.with_mean(foglearn.Median().aggregate(weights, updates, state)), state
            )

    updates = foglearn.Updates(
        [foglearn.Update(model(value), n) for value, n in ((1, 1), (3, 1), (100, 2))], buffers={"seen"}
    )
    strategy, state = MedianFirst(foglearn.FedAvgM(lr=0.5, beta1=0.5)), {}
    assert strategy.needs_each_update and updates.mean()["w"] == 51
    assert [float(strategy.aggregate(model(0), updates, state)["w"][0]) for _ in range(2)] == [1.5, 2.25]
