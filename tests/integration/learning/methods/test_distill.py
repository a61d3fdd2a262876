"""distill: rounds against a reference implementation, hostile outputs, and jobs that are refused."""

from __future__ import annotations

from typing import Any

import numpy as np
import pytest
import torch

from fog_common.errors import ConfigError, OpError
from fog_lab.papers.fixed_fleet import FixedFleet, star_tasks
from fog_learning.core.arrays import Arrays
from fog_learning.data.loading import load_dataset
from fog_learning.data.random_streams import stream
from fog_learning.methods.distill.ops.consensus import mean_of_other_nodes
from fog_learning.training.backends.numpy import PlainBackend
from fog_learning.validation.job_reader import job_from, resolve_method
from fog_sim.costs import model_costs
from fog_sim.exact_consensus import ExactBackend

NODES, ROUNDS, STEPS, BATCH, LR, SEED = 3, 2, 2, 16, 0.2, 5
PUBLIC, PER_ROUND, DISTILL_STEPS, GAMMA, TEMPERATURE = 60, 24, 3, 0.7, 0.2
KEYS: dict[str, dict[str, Any]] = {
    "fd": {"gamma": GAMMA},
    "fedmd": {"public_per_round": PER_ROUND, "distill_steps": DISTILL_STEPS},
    "dsfl": {"public_per_round": PER_ROUND, "distill_steps": DISTILL_STEPS, "temperature": TEMPERATURE},
}


def spec(variant: str = "fd", **more: Any) -> dict[str, Any]:
    data = {
        "partition": {"kind": "labels", "labels_per_node": 5},
        "train_limit": 150,
        **({} if variant == "fd" else {"public": {"rows": PUBLIC}}),
    }
    return {
        "name": "taught",
        "method": {"name": "distill", "variant": variant, "local_steps": STEPS, **KEYS[variant]},
        "model": {"name": "mlp", "hidden": [8]},
        "data": data,
        "train": {"rounds": ROUNDS, "batch_size": BATCH, "lr": LR, "dtype": "float64"},
        "seed": SEED,
        **more,
    }


class Watched(ExactBackend):
    """Keeps each slot's newest digested model, and lets the slot `liar` send `lie` as its outputs."""

    liar, lie = -1, 0.0

    def __init__(self, *args: Any, **options: Any) -> None:
        super().__init__(*args, **options)
        self.digested: dict[int, dict[str, torch.Tensor]] = {}

    def run(self, op: str, task: str, inputs: Any, params: Any) -> Any:
        outputs, measured = super().run(op, task, inputs, params)
        if op == "digest":
            self.digested[params["slot"]] = outputs["own"]
        if op == "revisit" and params["slot"] == self.liar:
            outputs["weights"]["outputs"] = torch.full_like(outputs["weights"]["outputs"], self.lie)
        return outputs, measured


def run_job(job: dict[str, Any], liar: int = -1, lie: float = 0.0) -> tuple[Watched, FixedFleet, Any]:
    tasks, file = star_tasks(job, NODES), job_from(job)
    backend = Watched(file, {task.name: task.slot for task in tasks if task.slot >= 0}, NODES, evaluates=True)
    backend.liar, backend.lie = liar, lie
    fleet = FixedFleet(job, tasks, backend=lambda *_: (backend, model_costs(file, backend.models.spec, 1, NODES)))
    fleet.trace = lambda *_: None  # type: ignore[method-assign]
    return backend, fleet, fleet.run().history


def reference_models(
    variant: str, backend: Watched, groups: list[str], counted: range = range(NODES)
) -> list[torch.nn.Module]:
    """Compute the nodes' models after all rounds. The backend gives only initial weights, local rows and batches."""
    models = [backend.for_group(group).models.build_module() for group in groups]
    stored = load_dataset("digits", {}, {}).train_x
    public = (
        torch.from_numpy(stored[stream("train_limit", SEED).permutation(len(stored))[-PUBLIC:]]).double() - 4.88
    ) / 6.02
    means: dict[int, dict[int, torch.Tensor]] = {}

    def step(model: torch.nn.Module, loss: torch.Tensor) -> None:
        for parameter, gradient in zip(
            model.parameters(), torch.autograd.grad(loss, list(model.parameters())), strict=True
        ):
            parameter.data -= LR * gradient

    for number in range(1, ROUNDS + 1):
        for slot, model in enumerate(models):
            for at in range((number - 1) * STEPS, number * STEPS):
                x, y = backend.batches.batch_at(slot, at)
                losses = []
                for logs, label in zip(model(x).log_softmax(1), y.tolist(), strict=True):
                    others = [mean[label] for other, mean in means.items() if other != slot and label in mean]
                    losses.append(-logs[label] - (GAMMA * (sum(others) / len(others)) @ logs if others else 0.0))
                step(model, sum(losses) / len(losses))
        if variant == "fd":
            for slot in counted:
                x, y = backend.rows.train(slot).take(slice(None))
                means[slot] = {
                    label: models[slot](x[y == label]).softmax(1).mean(0).detach() for label in y.unique().tolist()
                }
            continue
        x = public[stream("public rows", SEED, number).permutation(PUBLIC)[:PER_ROUND]]
        target = sum(models[slot](x).softmax(1).detach() for slot in counted) / len(counted)
        target = (target / TEMPERATURE).softmax(1) if variant == "dsfl" else target
        for slot, model in enumerate(models):
            rng = stream("digest", SEED, slot, number)
            for rows in np.concatenate([rng.permutation(PER_ROUND), rng.permutation(PER_ROUND)]).reshape(
                DISTILL_STEPS, BATCH
            ):
                step(model, -(target[rows] * model(x[rows]).log_softmax(1)).sum() / BATCH)
    return models


def distance(backend: Watched, models: list[torch.nn.Module], slots: range = range(NODES)) -> float:
    return max(
        float((backend.digested[slot][name] - tensor).abs().max())
        for slot in slots
        for name, tensor in models[slot].state_dict().items()
    )


@pytest.mark.parametrize("variant", KEYS)
def test_two_architectures_follow_the_reference_and_each_model_is_evaluated(variant: str) -> None:
    other = {"other": {"select": {"slots": [1]}, "model": {"name": "cnn", "channels": [2, 2], "hidden": 4}}}
    backend, _, history = run_job(spec(variant, models=other))
    models = reference_models(variant, backend, ["", "other", ""])
    assert distance(backend, models) < 1e-9
    x, y = backend.rows.test().take(slice(None))
    accuracies = [float((model(x).argmax(1) == y).double().mean()) for model in models]
    assert [history[-1].numbers[f"own/{slot}"] for slot in range(NODES)] == pytest.approx(accuracies)
    assert history[-1].numbers["accuracy"] == pytest.approx(np.mean(accuracies))


@pytest.mark.parametrize(("variant", "lie"), [("fd", float("nan")), ("dsfl", 5.0)])
def test_refused_outputs_leave_no_trace_in_the_other_models(variant: str, lie: float) -> None:
    backend, fleet, history = run_job(spec(variant, evaluation={"where": "federated"}), liar=2, lie=lie)
    assert distance(backend, reference_models(variant, backend, [""] * NODES, counted=range(2)), range(2)) < 1e-9
    assert [record.updates for record in history] == [2, 2]
    assert (
        fleet.workers["server"]
        .core.host._host_state.tasks["server"]
        .machine.status_note()
        .startswith("trainer-2 sent an update that was refused")
    )


@pytest.mark.parametrize("rule", ["mean", "median"])
def test_a_regression_learns_from_the_rule_over_the_predictions_on_public_rows(rule: str) -> None:
    """A linear model, so that numpy can follow it. Slot 2 predicts -50 for every row."""
    data = {"name": "diabetes", "public": {"rows": PUBLIC}}
    backend, _, history = run_job(
        spec("fedmd", loss="mse", model={"name": "mlp", "hidden": []}, data=data, aggregation=rule), liar=2, lie=-50.0
    )
    public = backend.rows.public().scaled_batch(slice(None))[0].numpy()

    def flat(weights: Any) -> Any:
        return np.concatenate([weights[name].numpy().ravel() for name in sorted(weights, reverse=True)])  # weight, bias

    def with_ones(x: Any) -> Any:
        return np.c_[x, np.ones(len(x))]

    def step(w: Any, x: Any, y: Any) -> None:
        w -= LR * 2 * with_ones(x).T @ (with_ones(x) @ w - y.ravel()) / len(x)

    models = [flat(backend.models.initial_weights()) for _ in range(NODES)]
    for number in range(1, ROUNDS + 1):
        for slot, w in enumerate(models):
            for at in range((number - 1) * STEPS, number * STEPS):
                step(w, *(part.numpy() for part in backend.batches.batch_at(slot, at)))
        x = public[stream("public rows", SEED, number).permutation(PUBLIC)[:PER_ROUND]]
        target = getattr(np, rule)(
            [with_ones(x) @ models[0], with_ones(x) @ models[1], np.full(PER_ROUND, -50.0)], axis=0
        )
        for slot, w in enumerate(models):
            rng = stream("digest", SEED, slot, number)
            for rows in np.concatenate([rng.permutation(PER_ROUND), rng.permutation(PER_ROUND)]).reshape(
                DISTILL_STEPS, BATCH
            ):
                step(w, x[rows], target[rows])
    for slot, w in enumerate(models):
        assert flat(backend.digested[slot]) == pytest.approx(w, rel=1e-8)
    assert {"rmse", "r2"} <= history[-1].numbers.keys()


def test_a_median_of_distributions_is_normalised_and_ignores_invalid_outputs() -> None:
    each = np.random.default_rng(0).dirichlet(np.ones(10), (3, 4))
    each[:, 3] = np.eye(10)[:3]  # the nodes disagree so much that every median is 0
    inputs = {
        "before": Arrays({"turn": np.array(0)}),
        **{f"add{i}": Arrays({"outputs": one}) for i, one in enumerate([*each, 9 * each[0]])},
    }
    numbers = {"rows": 4, "temperature": 0.0, "rule": "median", "byzantine": 0, "updates": 4}
    made = PlainBackend(job_from(spec("fedmd")), {}, NODES).run("next_consensus", "server", inputs, numbers)[0][
        "weights"
    ]["outputs"]
    median = np.median(each[:, :3], axis=0)
    assert made == pytest.approx(np.r_[median / median.sum(1, keepdims=True), np.full((1, 10), 0.1)])


EVEN = np.full((4, 10), 0.1)


@pytest.mark.parametrize(
    ("update", "reason"),
    [
        ({"outputs": EVEN[:3]}, r"are float64 \(3, 10\), those of the job float64 \(4, 10\)"),
        ({"outputs": EVEN.astype(np.float32)}, "are float32"),
        ({"outputs": EVEN, "#n": np.array(9.0)}, "other tensors"),
        ({}, "other tensors"),
        ({"outputs": EVEN * np.inf}, "NaN, infinity or a negative"),
        ({"outputs": EVEN + np.array([1, -1] * 5)}, "NaN, infinity or a negative"),
        ({"outputs": EVEN * 1.01}, "does not add up to 1"),
        ({"outputs": EVEN * np.array([[1], [1], [1], [0]])}, "does not add up to 1"),
    ],
)
def test_the_server_refuses_outputs_that_are_not_distributions_and_keeps_its_sum(
    update: dict[str, Any], reason: str
) -> None:
    job = job_from(spec("fedmd"))
    assert resolve_method(job)[0].light_roles(job) == ["server"]
    server = PlainBackend(job, {}, NODES)
    total = server.run("add_outputs", "server", {"add": Arrays({"outputs": EVEN})}, {"slot": 9, "rows": 4})[0]["sum"]
    before = total.encode()
    with pytest.raises(OpError, match=reason):
        server.run("add_outputs", "server", {"sum": total, "add": Arrays(update)}, {"slot": 1, "rows": 4})
    assert total.encode() == before


@pytest.mark.parametrize(
    "consensus",
    [{}, {"turn": torch.tensor(1)}, {"turn": torch.tensor(1), "outputs": torch.full((PER_ROUND, 10), -1.0).double()}],
)
def test_a_node_refuses_a_broken_consensus(consensus: dict[str, torch.Tensor]) -> None:
    with pytest.raises(OpError, match="consensus"):
        ExactBackend(job_from(spec("dsfl")), {"t": 0}, NODES).run(
            "digest", "t", {"weights": consensus}, {"rows": PER_ROUND, "digest_steps": 1}
        )


def test_a_node_subtracts_its_update_from_the_sum_only_if_the_sum_includes_it() -> None:
    mine, other = np.array([[0.9, 0.1], [0.3, 0.7]]), np.array([[0.6, 0.4], [0.0, 0.0]])
    assert mean_of_other_nodes(
        {"outputs": mine + other, "slots": np.array([1, 2], np.uint8)}, 9, mine
    ) == pytest.approx(other)
    assert mean_of_other_nodes({"outputs": other, "slots": np.array([1], np.uint8)}, 9, mine) == pytest.approx(other)


@pytest.mark.parametrize(
    ("variant", "more", "text"),
    [
        ("dsfl", {"data": {}}, "data.public: variant dsfl needs rows that all nodes have"),
        ("fd", {"data": {"public": {"rows": 9}}}, "data.public: only method.variant: fedmd or dsfl"),
        ("dsfl", {"method": {"name": "fedavg"}}, "data.public: method fedavg does not read this key"),
        ("dsfl", {"data": {"local": True, "public": {"rows": 9}}}, "data.public.name: nodes that own their data"),
        (
            "dsfl",
            {"data": {"local": True, "public": {"rows": 9, "name": "digits"}}},
            "digits holds the nodes' own rows",
        ),
        ("fd", {"data": {"local": True}}, "evaluation.where: .* no common test part"),
        ("fd", {"method": {"name": "distill", "temperature": 2}}, "method.temperature: only variant: dsfl"),
        ("fd", {"loss": "mse", "data": {"name": "diabetes"}}, "method.variant: fd averages outputs for each class"),
        ("dsfl", {"loss": "mse"}, "method.variant: dsfl sharpens class probabilities"),
        ("dsfl", {"aggregation": "clipped"}, "aggregation: clipped limits the distance"),
        ("fd", {"aggregation": "median"}, "aggregation: with variant fd each node takes its own outputs out"),
        ("fd", {"stragglers": {"late": "accept"}}, "stragglers.late: outputs belong to their round"),
        ("fd", {"participation": {"count": 2, "by": "importance"}}, "participation.by: importance"),
        ("fd", {"evaluation": {"keep_best": True}}, "evaluation.keep_best: distill has no common model"),
        ("fd", {"evaluation": {"by": "data_node"}}, "evaluation.by: "),
        ("fd", {"compression": {"up": "sign"}}, "compression: method distill "),
    ],
)
def test_jobs_that_cannot_work_are_refused_by_name(variant: str, more: dict[str, Any], text: str) -> None:
    with pytest.raises(ConfigError, match=text):
        resolve_method(job_from(spec(variant, **more)))
