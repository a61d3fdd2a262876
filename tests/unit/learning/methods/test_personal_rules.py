"""per_fedavg, ditto, fedper and adaptation: the real machines and ops against their rules, written out with autograd in
float64.
"""

from __future__ import annotations

from random import Random
from typing import Any

import pytest
import torch
from torch import Tensor
from torch.func import functional_call
from torch.nn.functional import cross_entropy

from fog_common.runtime.machine import RunOp
from fog_learning.protocols.star.trainer import Trainer
from fog_learning.training.adaptation import adapt
from fog_learning.training.backends.torch import TorchBackend
from fog_learning.validation.job_reader import job_from
from fog_sim.replay import replay
from support.few import tiered_cases
from support.inline import InlineRun

Model = dict[str, Tensor]
SLOTS, TRAINING, ROUNDS, STEPS, LR = 3, (1, 2), 2, 2, 0.2
MLP, CNN = {"name": "mlp", "hidden": [6, 5]}, {"name": "cnn"}


def moved(model: Model, factor: float, direction: Model) -> Model:
    return {name: tensor + factor * direction[name] if name in direction else tensor for name, tensor in model.items()}


class CompletedJob:
    """A job whose slot 0 is held out, and the parts of which the rules are made."""

    def __init__(
        self, method: dict[str, Any], model: dict[str, Any] = MLP, asynchronous: bool = False, **adaptation: Any
    ) -> None:
        spec = {
            "name": "rules",
            "method": {"local_steps": STEPS, **method},
            "model": model,
            "data": {"partition": {"kind": "dirichlet"}, "train_limit": 150},
            "train": {"rounds": ROUNDS, "batch_size": 4, "lr": LR, "dtype": "float64"},
            "evaluation": {"where": "federated", "holdout": 0.4},
            "adaptation": {"held_out": 1, "steps": [0, 3], **adaptation},
        }
        if asynchronous:
            spec |= {
                "rounds": {"mode": "async", "buffer": 1, "server_lr": 0.7},
                "train": {**spec["train"], "rounds": 6},
            }  # type: ignore[dict-item]
        self.job = job = job_from(spec)
        self.backend = TorchBackend(job, {}, SLOTS, allow_models=["support.odd_modules", "support.own_models"])
        self.adapted: dict[tuple[int, int], Model] = {}
        """(slot, steps) -> the newest model that the node has adapted."""
        self.inline = InlineRun(job, self, SLOTS)  # type: ignore[arg-type]
        self.encode, self.decode = self.backend.encode, self.backend.decode
        if asynchronous:
            self.inline.order_rng = Random(1)
            while 3 not in self.inline.closed_rounds:
                self.inline.step()
            for task in sorted(self.inline.records):
                self.inline.rejoin(task)
        self.numbers = self.inline.run().numbers
        self.module, self.first = self.backend.models.build_module(), dict(self.backend.models.initial_weights())

    def run(self, op: str, task: str, inputs: dict[str, Any], numbers: dict[str, Any]) -> Any:
        if op == "evaluate_adapted":
            self.adapted[numbers["slot"], numbers["adapt_steps"]] = adapt(self.backend, task, inputs, numbers)[0][
                "weights"
            ]
        return self.backend.run(op, task, inputs, numbers)

    def gradient(self, model: Model, slot: int, step: int, stream: str = "") -> Model:
        x, y = self.backend.batches.batch_at(slot, step, stream_name=stream)
        leaves = {name: tensor.clone().requires_grad_() for name, tensor in model.items()}
        loss = cross_entropy(functional_call(self.module, leaves, (x,)), y)
        return dict(zip(leaves, torch.autograd.grad(loss, list(leaves.values()), materialize_grads=True), strict=True))

    def sgd(self, model: Model, slot: int, steps: range) -> Model:
        for step in steps:
            model = moved(model, -LR, self.gradient(model, slot, step))
        return model

    def mean(self, models: dict[int, Model]) -> Model:
        rows = {slot: len(self.backend.rows.train(slot)) for slot in models}
        assert len(set(rows.values())) > 1
        return {
            name: sum(rows[slot] * model[name] for slot, model in models.items()) / sum(rows.values())
            for name in models[1]
        }  # type: ignore[misc]

    def accuracy(self, model: Model, slot: int) -> float:
        x, y = self.backend.rows.held_out(slot).take(slice(None))
        return float((functional_call(self.module, model, (x,)).argmax(1) == y).double().mean())

    def own(self, slot: int) -> Model:
        trainer = self.inline.machines[f"trainer-{slot}"]
        assert isinstance(trainer, Trainer) and trainer.state_after is not None
        return dict(self.inline._value(f"trainer-{slot}", trainer.state_after))

    def assert_adapted(self, slot: int, before: Model, after: Model) -> None:
        for steps, model in ((0, before), (3, after)):
            assert_equal(self.adapted[slot, steps], model)
            assert self.numbers[f"adapted/{steps}/{slot}"] == pytest.approx(self.accuracy(model, slot))


def assert_equal(actual: Model, rule: Model) -> None:
    assert actual.keys() == rule.keys()
    assert max(float((actual[name] - rule[name]).abs().max()) for name in rule) < 1e-9


def rounds() -> list[range]:
    return [range(number * STEPS, (number + 1) * STEPS) for number in range(ROUNDS)]


@pytest.mark.thorough
@pytest.mark.parametrize(
    "model",
    [MLP, pytest.param(CNN, marks=pytest.mark.slow), {"import": "support.odd_modules:Plain"}],
    ids=["dense", "cnn", "own"],
)
@pytest.mark.parametrize("form", ["first_order", "hessian_free"])
def test_per_fedavg_follows_its_rule(form: str, model: dict[str, Any]) -> None:
    alpha, delta = 0.07, 0.1
    job = CompletedJob({"name": "per_fedavg", "form": form, "adapt_lr": alpha}, model)
    shared = job.first
    for steps in rounds():
        updates = {}
        for slot in TRAINING:
            w = shared
            for step in steps:
                g = job.gradient(moved(w, -alpha, job.gradient(w, slot, step)), slot, step, "outer")
                if form == "hessian_free":
                    ahead, behind = (job.gradient(moved(w, side, g), slot, step, "curved") for side in (delta, -delta))
                    g = moved(g, -alpha / (2 * delta), moved(ahead, -1, behind))
                w = moved(w, -LR, g)
            updates[slot] = w
        shared = job.mean(updates)
    assert_equal(job.inline.weights(), shared)
    for slot in range(SLOTS):
        path = [shared]
        for step in range(3):
            path.append(moved(path[-1], -alpha, job.gradient(path[-1], slot, step, "adapting")))
        job.assert_adapted(slot, shared, path[3])
        assert job.numbers.get(f"own/{slot}") == (
            pytest.approx(job.accuracy(path[1], slot)) if slot in TRAINING else None
        )


def test_the_hessian_free_form_descends_the_loss_after_a_step() -> None:
    """Autograd differentiates through the step; all batches are the slot's whole set, and the model is smooth."""
    spec = {
        "name": "a",
        "model": {"name": "mlp", "hidden": []},
        "data": {"train_limit": 30},
        "evaluation": {"where": "none"},
    }
    backend = TorchBackend(
        job_from({**spec, "method": {"name": "per_fedavg"}, "train": {"dtype": "float64", "lr": 1.0}}), {}, 1
    )
    (x, y), module, first = (
        backend.batches.batch_at(0, 0),
        backend.models.build_module(),
        backend.models.initial_weights(),
    )
    w = {name: tensor.clone().requires_grad_() for name, tensor in first.items()}
    inner = torch.autograd.grad(cross_entropy(functional_call(module, w, (x,)), y), list(w.values()), create_graph=True)
    after = cross_entropy(functional_call(module, moved(w, -0.5, dict(zip(w, inner, strict=True))), (x,)), y)
    exact = moved(first, -1.0, dict(zip(w, torch.autograd.grad(after, list(w.values())), strict=True)))

    def error(form: str) -> float:
        numbers = {"slot": 0, "round": 1, "steps": 1, "adapt_lr": 0.5, "delta": 1e-4, "form": form}
        actual = backend.run("train_meta", "", {"weights": first}, numbers)[0]["weights"]
        return max(float((actual[name] - exact[name]).abs().max()) for name in exact)

    assert error("hessian_free") < 1e-7 and error("first_order") > 1e-3


def test_the_three_batches_of_a_step_are_drawn_independently() -> None:
    backend = TorchBackend(
        job_from({"name": "a", "method": {"name": "fedavg"}, "model": MLP, "data": {"train_limit": 128}}), {}, 1
    )
    rows = {
        stream: [
            {row.numpy().tobytes() for row in backend.batches.batch_at(0, step, stream_name=stream)[0]}
            for step in range(40)
        ]
        for stream in ("", "outer", "curved")
    }
    for one, other in (("", "outer"), ("", "curved"), ("outer", "curved")):
        common = sum(len(a & b) for a, b in zip(rows[one], rows[other], strict=True)) / 40
        assert common == pytest.approx(32 * 32 / 128, abs=1)


@pytest.mark.parametrize("model", [MLP, pytest.param(CNN, marks=pytest.mark.slow)], ids=["dense", "cnn"])
def test_ditto_follows_its_rule(model: dict[str, Any]) -> None:
    pull, own_steps = 0.7, 3
    job = CompletedJob({"name": "ditto", "pull": pull, "own_steps": own_steps}, model, lr=0.05)

    def pulled(v: Model, w: Model, slot: int, steps: range, lr: float, stream: str) -> Model:
        for step in steps:
            v = moved(v, -lr, moved(job.gradient(v, slot, step, stream), pull, moved(v, -1, w)))
        return v

    shared, own = job.first, dict.fromkeys(TRAINING, job.first)
    for number, steps in enumerate(rounds()):
        own = {
            slot: pulled(v, shared, slot, range(number * own_steps, (number + 1) * own_steps), LR, "own")
            for slot, v in own.items()
        }
        shared = job.mean({slot: job.sgd(shared, slot, steps) for slot in TRAINING})
    assert_equal(job.inline.weights(), shared)
    for slot in TRAINING:
        assert_equal(job.own(slot), own[slot])
        assert job.numbers[f"own/{slot}"] == pytest.approx(job.accuracy(own[slot], slot))
    for slot in range(SLOTS):
        start = own.get(slot, shared)
        job.assert_adapted(slot, start, pulled(start, shared, slot, range(3), 0.05, "adapting"))


@pytest.mark.parametrize(
    ("method", "heads"),
    [
        ({"name": "fedper"}, {"head"}),
        ({"name": "fedper", "head": ["fc1", "head"]}, {"fc1", "head"}),
        ({"name": "fedavg", "layers": ["fc1", "fc2"]}, {"head"}),
    ],
)
def test_fedper_follows_its_rule(method: dict[str, Any], heads: set[str]) -> None:
    job = CompletedJob(method)

    def part(model: Model, head: bool) -> Model:
        return {name: tensor for name, tensor in model.items() if (name.split(".")[0] in heads) == head}

    base, own = part(job.first, False), dict.fromkeys(range(SLOTS), part(job.first, True))
    for steps in rounds():
        trained = {slot: job.sgd(base | own[slot], slot, steps) for slot in TRAINING}
        base = job.mean({slot: part(model, False) for slot, model in trained.items()})
        own |= {slot: part(model, True) for slot, model in trained.items()}
    assert_equal(job.inline.weights(), base)
    for slot in TRAINING:
        assert_equal(job.own(slot), own[slot])
    for slot in range(SLOTS):
        model = base | own[slot]
        for step in range(3):
            model = moved(model, -LR, part(job.gradient(model, slot, step, "adapting"), True))
        job.assert_adapted(slot, base | own[slot], model)


@pytest.mark.thorough
@pytest.mark.parametrize(
    "method", [{"name": "per_fedavg", "adapt_lr": 0.07}, {"name": "ditto", "pull": 0.7}, {"name": "fedper"}], ids=str
)
def test_asynchronous_rounds_follow_the_rule_through_restarts(method: dict[str, Any]) -> None:
    job, kind = CompletedJob(method, asynchronous=True), method["name"]
    orders = [job.inline.closed_rounds[number].order for number in range(1, 7)]
    kept = [name for name in job.first if kind == "fedper" and name.startswith("head.")]

    def local_round_of(slot: int, turn: int, w: Model, own: Model) -> tuple[Model, Model]:
        steps = range((turn - 1) * STEPS, turn * STEPS)
        if kind == "fedper":
            trained = job.sgd(job.first | own | w, slot, steps)
            return trained, {name: trained[name] for name in kept}
        if kind == "ditto":
            own = own or w
            for step in steps:
                own = moved(own, -LR, moved(job.gradient(own, slot, step, "own"), 0.7, moved(own, -1, w)))
            return job.sgd(w, slot, steps), own
        for step in steps:
            w = moved(w, -LR, job.gradient(moved(w, -0.07, job.gradient(w, slot, step)), slot, step, "outer"))
        return w, {}

    shared, own = (
        [{name: tensor for name, tensor in job.first.items() if name not in kept}],
        {slot: Model() for slot in range(SLOTS)},
    )
    for version, ((slot, turn, base),) in enumerate(orders):
        trained, own[slot] = local_round_of(slot, turn, shared[base], own[slot])
        shared.append(moved(shared[-1], 0.7 / (1 + version - base) ** 0.5, moved(trained, -1, shared[base])))
    assert {slot for ((slot, _, _),) in orders} == set(TRAINING) and any(
        base < version for version, ((_, _, base),) in enumerate(orders)
    )
    assert_equal(job.inline.weights(), shared[-1])
    assert_equal(replay(job.job, job.backend, orders), shared[-1])
    assert_equal(job.adapted[0, 0], job.first | shared[-1])
    for slot in TRAINING:
        task = f"trainer-{slot}"
        trainer: Any = job.inline.machines[task]
        given = trainer.personalised_model(job.inline.finished.refs["weights"])  # type: ignore[union-attr]
        if isinstance(given, RunOp):
            assert kind == "per_fedavg"
            own[slot] = moved(shared[-1], -0.07, job.gradient(shared[-1], slot, 0, "adapting"))
            assert_equal(
                job.backend.run(given.op, task, {"weights": job.inline.weights()}, given.numbers)[0]["weights"],
                own[slot],
            )
        else:
            if trainer.update.local_round > sum(
                order[0][0] == slot for order in orders
            ):  # its last update came too late for a round
                own[slot] = local_round_of(
                    slot, trainer.update.local_round, shared[trainer.update.base.version], own[slot]
                )[1]
            assert_equal(dict(job.inline._value(task, given)), own[slot])
            assert_equal(job.adapted[slot, 0], shared[-1] | own[slot])
        assert job.numbers[f"own/{slot}"] == pytest.approx(job.accuracy(shared[-1] | own[slot], slot))
    assert "own/0" not in job.numbers and job.numbers["adapted/3/0"] == pytest.approx(
        job.accuracy(job.adapted[0, 3], 0)
    )


def test_fedavg_is_fine_tuned_and_evaluated_only_on_the_nodes_that_trained() -> None:
    job = CompletedJob({"name": "fedavg"}, lr=0.05)
    shared = job.first
    for steps in rounds():
        shared = job.mean({slot: job.sgd(shared, slot, steps) for slot in TRAINING})
    assert_equal(job.inline.weights(), shared)
    rows = {slot: len(job.backend.rows.held_out(slot)) for slot in TRAINING}
    assert job.numbers["accuracy"] == pytest.approx(
        sum(n * job.accuracy(shared, slot) for slot, n in rows.items()) / sum(rows.values())
    )
    tuned = shared
    for step in range(3):
        tuned = moved(tuned, -0.05, job.gradient(tuned, 0, step, "adapting"))
    job.assert_adapted(0, shared, tuned)


@pytest.mark.parametrize(
    "method",
    tiered_cases(
        [{"name": "per_fedavg", "form": "hessian_free"}, {"name": "ditto"}, {"name": "fedper", "head": ["norm"]}], 0
    ),
    ids=str,
)
def test_a_module_with_dropout_and_running_statistics_gives_the_same_bits_again(method: dict[str, Any]) -> None:
    one, other = (CompletedJob(method, {"import": "support.own_models:Skipping"}) for _ in range(2))
    torch.testing.assert_close(dict(one.inline.weights()), dict(other.inline.weights()), rtol=0, atol=0)
    torch.testing.assert_close(dict(one.adapted[1, 3]), dict(other.adapted[1, 3]), rtol=0, atol=0)
    assert not torch.equal(one.adapted[1, 3]["norm.weight"], one.adapted[1, 0]["norm.weight"])
