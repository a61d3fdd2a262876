"""MOCHA: its update rule, its optimum, the task relationship matrix Ω, and slow and hostile nodes."""

from __future__ import annotations

from collections.abc import Callable
from typing import Any

import numpy as np
import pytest
import torch
from msgspec.structs import replace

from fog_common.errors import ConfigError, OpError
from fog_common.runtime.machine import Blob, Delivered, Joined, OpCompleted, Peer, RunOp
from fog_common.wire.control.pair_matrix import MAX_PAIRED_SLOTS, unpack_pair_matrix
from fog_common.wire.data.inputs import Scale
from fog_lab.papers.personalised.fmtl_runs import MOCHA, fit_with_lbfgs
from fog_learning.core.arrays import Arrays
from fog_learning.data import Dataset
from fog_learning.data.random_streams import stream
from fog_learning.protocols.star.messages import RoundCall, Update
from fog_learning.training.backends.numpy import PlainBackend
from fog_learning.training.backends.torch import TorchBackend
from fog_learning.validation.job_reader import job_from, resolve_method
from support.few import tiered_cases
from support.inline import InlineRun

FEATURES, CLASSES, EPSILON = 5, 3, 1e-3


def spec(rounds: int, method: dict[str, Any] = {}, **sections: Any) -> dict[str, Any]:  # noqa: B006
    return {
        "name": "tasks",
        "method": {"name": "fmtl", "coupling": 0.3, "ridge": 0.05, "local_steps": 4, "relate_every": 1, **method},
        "model": {"name": "mlp", "hidden": []},
        "data": {"name": "planted", "scale": "none"},
        "train": {"rounds": rounds, "batch_size": 8, "dtype": "float64"},
        "evaluation": {"where": "none"},
        **sections,
    }


class Planted(InlineRun):
    """Nodes of one group learn the same function. Each has `rows` training rows plus its number, and 50 that it holds
    out.
    """

    def __init__(self, job: dict[str, Any], groups: tuple[int, ...] = (0, 1, 0), rows: int = 20) -> None:
        self.job, rng = job_from(job), np.random.default_rng(1)
        truths = rng.normal(size=(max(groups) + 1, FEATURES, CLASSES))
        xs = [rng.normal(size=(rows + slot + 50, FEATURES)) for slot in range(len(groups))]
        scores = np.concatenate(
            [x @ truths[group] + 0.2 * rng.normal(size=(len(x), CLASSES)) for x, group in zip(xs, groups, strict=True)]
        )
        x, y = np.concatenate(xs), scores if self.job.regression else scores.argmax(1)
        backend = TorchBackend(
            self.job,
            {},
            len(groups),
            read=lambda *_: Dataset("planted", x, y, x[:1], y[:1], CLASSES, Scale((0.0,), (1.0,))),
        )
        backend.rows.main.custom_split = [
            (own[:-50], own[-50:]) for own in np.split(np.arange(len(x)), np.cumsum([len(each) for each in xs])[:-1])
        ]
        super().__init__(self.job, backend, len(groups))
        self.rows, self.slots, self.failures = backend.rows, range(len(groups)), (OpError,)
        self.forge: Callable[[Update], Update] = lambda update: update
        """Changes the updates of the last slot."""

    def _send(self, name: str, targets: list[str], message: Any) -> None:
        forged = isinstance(message, Update) and message.weights is not None and name == f"trainer-{self.slots[-1]}"
        super()._send(name, targets, self.forge(message) if forged else message)

    def blob(self, **arrays: Any) -> Blob:
        content = bytes(Arrays(arrays).encode())
        self.blobs[digest := f"~forged{len(self.blobs)}"] = content
        return Blob(digest, len(content))

    def data(self, slot: int) -> tuple[Any, Any]:
        """(inputs with a 1, targets as vectors)."""
        x, y = (each.numpy() for each in self.rows.train(slot).take(slice(None)))
        return np.column_stack([x, np.ones(len(x))]), y if self.job.regression else np.eye(CLASSES)[y]

    def own(self, slot: int) -> dict[str, Any]:
        name = f"trainer-{slot}"
        run = self.machines[name].personalised_model(None)
        assert isinstance(run, RunOp)
        return self.backend.run(run.op, name, {key: self._value(name, ref) for key, ref in run.refs.items()}, {})[0][
            "own"
        ]

    def models(self) -> Any:
        return np.array(
            [np.column_stack([own["head.linear.weight"], own["head.linear.bias"]]) for own in map(self.own, self.slots)]
        )


@pytest.mark.parametrize("loss", ["cross_entropy", "mse"])
def test_rounds_equal_a_direct_implementation_of_the_update_rule(loss: str) -> None:
    run = Planted(spec(3, loss=loss))
    run.run()
    data, n = [run.data(slot) for slot in run.slots], len(run.slots)
    duals, omega = [np.zeros(y.shape) for _, y in data], n * np.eye(n)

    def models() -> tuple[Any, Any]:
        mixing = np.linalg.inv(2 * 0.3 * omega + 2 * 0.05 * np.eye(n))
        return np.array([sum(mixing[t, s] * duals[s].T @ data[s][0] for s in range(n)) for t in range(n)]), mixing

    for number in (1, 2, 3):
        called, mixing = models()
        for t, (x, y) in enumerate(data):
            w, q, order = called[t], np.abs(mixing[t]).sum(), stream("duals", 0, t, number).permutation(len(x))
            for batch in (order[:8], order[8:16], order[16:], order[:8]):
                directions, gain = {}, 0.0
                for i in batch:
                    z, a = w @ x[i], duals[t][i]
                    if loss == "mse":
                        gamma, direction = CLASSES / 2, 2 * (y[i] - z) / CLASSES - a
                        gap = np.mean((z - y[i]) ** 2) + (CLASSES / 4 * a @ a - a @ y[i]) + a @ z
                    else:
                        gamma, direction = 2.0, y[i] - np.exp(z) / np.exp(z).sum() - a
                        gap = np.log(np.exp(z).sum()) - y[i] @ z + sum(p * np.log(p) for p in y[i] - a if p > 0) + a @ z
                    slope = gap + gamma / 2 * direction @ direction
                    part = min(1.0, slope / (direction @ direction * (gamma + q * x[i] @ x[i])))
                    directions[i], gain = part * direction, gain + part * slope
                change = sum(np.outer(direction, x[i]) for i, direction in directions.items())
                factor = min(
                    1.0,
                    gain
                    / (gamma * sum(direction @ direction for direction in directions.values()) + q * (change**2).sum()),
                )
                w = w + q * factor * change
                for i, direction in directions.items():
                    duals[t][i] += factor * direction
        if number < 3:
            flat = models()[0].reshape(n, -1)
            left, singular, _ = np.linalg.svd(flat)
            root = left @ np.diag(np.sqrt(singular**2 + EPSILON)) @ left.T
            omega = np.linalg.inv(root / np.trace(root))
    assert np.abs(run.models() - models()[0]).max() < 1e-9 < np.abs(run.models()).min()
    assert np.abs(run.weights()["omega"].numpy() - omega).max() < 1e-9


@pytest.mark.parametrize(
    ("loss", "sections"),
    tiered_cases([("cross_entropy", {}), ("mse", {}), ("cross_entropy", {"participation": {"count": 2}})], 0, 2),
)
def test_the_objective_reaches_the_optimum_of_another_solver(loss: str, sections: dict[str, Any]) -> None:
    """Ω has a closed form at the optimum, which leaves the squared nuclear norm of the models."""
    run = Planted(spec(100, {"local_steps": 9}, loss=loss, **sections))
    run.run()
    data = [tuple(map(torch.from_numpy, run.data(slot))) for slot in run.slots]

    def objective(models: torch.Tensor) -> torch.Tensor:
        outputs = [(x @ w.T, y) for w, (x, y) in zip(models, data, strict=True)]
        fit = sum(((z - y) ** 2).mean(1).sum() if loss == "mse" else -(z.log_softmax(1) * y).sum() for z, y in outputs)
        return (
            fit
            + 0.3 * (torch.linalg.svdvals(models.flatten(1)) ** 2 + EPSILON).sqrt().sum() ** 2
            + 0.05 * (models**2).sum()
        )

    from scipy.optimize import minimize

    def with_gradient(flat: Any) -> tuple[float, Any]:
        models = torch.tensor(flat.reshape(3, CLASSES, -1), requires_grad=True)
        value = objective(models)
        return value.item(), torch.autograd.grad(value, models)[0].numpy().ravel()

    best = minimize(
        with_gradient, np.random.default_rng(0).normal(size=run.models().size), jac=True, method="L-BFGS-B", tol=1e-14
    )
    assert objective(torch.from_numpy(run.models())).item() == pytest.approx(best.fun, rel=1e-5)
    assert np.abs(run.models().ravel() - best.x).max() < 5e-3
    assert run.closed_rounds[100].numbers["gap"] < 1e-6 < run.closed_rounds[5].numbers["gap"]


@pytest.mark.thorough
def test_the_solver_of_the_experiment_finds_the_same_optimum() -> None:
    run = Planted(spec(60, {"local_steps": 9, "ridge": 0}))
    run.run()
    xs, ys = zip(*map(run.data, run.slots), strict=True)
    best = fit_with_lbfgs(
        np.concatenate(xs), np.concatenate(ys).argmax(1), np.split(np.arange(63), [20, 41]), MOCHA, 0.3
    )
    assert np.abs(run.models() - best.transpose(0, 2, 1)).max() < 0.02 * np.abs(best).max()


@pytest.mark.thorough
def test_omega_recovers_planted_groups() -> None:
    groups = np.array([0, 1, 2, 2, 0, 1, 1, 0, 2])
    run = Planted(spec(30, {"relate_every": 2}), tuple(groups), rows=30)
    run.run()
    alike, same = np.array(unpack_pair_matrix(run.closed_rounds[30].pairs)), groups[:, None] == groups
    assert alike[same].min() > np.abs(alike[~same]).max() + 0.2
    covariance = np.linalg.inv(run.weights()["omega"].numpy())
    assert np.abs(alike - covariance / np.sqrt(np.outer(*[covariance.diagonal()] * 2))).max() <= 0.005
    assert [number for number, record in run.closed_rounds.items() if record.pairs] == [
        2,
        4,
        6,
        8,
        10,
        12,
        14,
        16,
        20,
        24,
        28,
        30,
    ]


def test_traffic_per_node_does_not_grow_with_the_number_of_nodes() -> None:
    each = []
    for nodes in (2, 12):
        run = Planted(spec(2), (0,) * nodes)
        run.run()
        each.append({kind: size / nodes for kind, size in run.sent_bytes.items()})
    assert each[0] == each[1]


def test_only_the_last_layer_learns_and_each_node_evaluates_its_personalised_model() -> None:
    run = Planted(
        spec(10, model={"name": "mlp", "hidden": [30]}, evaluation={"where": "federated", "every": 10}), rows=60
    )
    numbers, first = run.run().numbers, run.backend.models.initial_weights()
    for slot in run.slots:
        own, (x, y) = run.own(slot), run.rows.held_out(slot).take(slice(None))
        assert torch.equal(own["fc1.linear.weight"], first["fc1.linear.weight"])
        scores = (x @ own["fc1.linear.weight"].T + own["fc1.linear.bias"]).relu() @ own["head.linear.weight"].T + own[
            "head.linear.bias"
        ]
        assert numbers[f"own/{slot}"] == (scores.argmax(1) == y).double().mean().item() > 0.7


@pytest.mark.parametrize("task", ["server", "trainer-1"])
def test_restarting_a_task_from_its_checkpoint_gives_the_same_models(task: str) -> None:
    undisturbed, run = Planted(spec(4)), Planted(spec(4))
    undisturbed.run()
    for number in (1, 3):
        while number not in run.closed_rounds:
            run.step()
        for _ in range(7):
            run.step()
        run.leave(task)
        run.rejoin(task)
    run.run()
    assert np.array_equal(run.models(), undisturbed.models())


def test_a_node_that_joins_late_gets_a_row_of_omega() -> None:
    run = Planted(spec(12))
    run.queue = type(run.queue)((to, replace(event, roster=event.roster[:-1])) for to, event in run.queue)
    while 2 not in run.closed_rounds or run.machines["server"].phase != "open":
        run.step()
    run.queue.append(("server", Joined(run.peers["trainer-2"])))
    run.run()
    assert [run.closed_rounds[number].updates for number in (2, 3)] == [2, 3]
    alike = unpack_pair_matrix(run.closed_rounds[12].pairs)
    assert alike[0][2] > abs(alike[1][2]) + 0.2


def test_duals_that_belong_to_other_training_rows_are_dropped() -> None:
    run = Planted(spec(2))
    run.run()
    inputs = {"weights": run._value("trainer-0", run.machines["trainer-0"].latest_call_weights)}
    numbers = {"slot": 0, "round": 1, "steps": 1}
    fresh = run.backend.run("ascend_duals", "", inputs, numbers)[0]["weights"]["sum"]
    for task, same in (("trainer-0", False), ("trainer-1", True)):
        own = run._value(task, run.machines[task].state_after)
        assert (
            torch.equal(
                run.backend.run("ascend_duals", "", {**inputs, "own": own}, numbers)[0]["weights"]["sum"], fresh
            )
            is same
        )


def test_a_node_adapts_its_step_count_to_its_speed() -> None:
    run = Planted(spec(9, {"local_steps": 20, "work_s": 1.0}))
    node, call, steps = run.machines["trainer-0"], Blob("~call", 1), []
    for number, step_s in enumerate((0.25, 8.0, 0.125, 0.001, 0.001), 1):
        (ascent,) = node.step(Delivered("server", RoundCall(number, call)), 0.0)
        steps.append(ascent.numbers["steps"])
        node.step(
            OpCompleted(
                ascent.tag,
                {"weights": call, "own": call},
                {"examples": 1, "loss": 1, "steps": steps[-1]},
                step_s * steps[-1],
            ),
            0.0,
        )
    assert steps == [20, 4, 1, 8, 20]


GOOD = np.ones((CLASSES, FEATURES + 1))


@pytest.mark.thorough
@pytest.mark.parametrize(
    ("arrays", "examples", "reason"),
    [
        ({"sum": GOOD * np.nan}, 22, "NaN"),
        ({"sum": GOOD * 1e200}, 22, "too much for 22 rows"),
        ({"sum": GOOD[:2]}, 22, "the model has"),
        ({"sum": GOOD.astype(np.int64)}, 22, "int64"),
        ({"sum": GOOD, "reach": np.zeros(())}, 22, "not a tensor"),
        ({}, 22, "missing"),
        ({"sum": GOOD}, 1 << 40, "claims"),
    ],
)
def test_a_hostile_update_changes_nothing(arrays: dict[str, Any], examples: int, reason: str) -> None:
    run, idle = Planted(spec(5)), Planted(spec(5))
    run.forge = lambda update: replace(update, weights=run.blob(**arrays), examples=examples)
    idle.forge = lambda update: replace(update, weights=idle.blob(sum=0 * GOOD))
    run.run(), idle.run()
    assert np.array_equal(run.models()[:2], idle.models()[:2]) and torch.equal(
        run.weights()["omega"], idle.weights()["omega"]
    )
    assert (
        "is out of the job" in run.machines["server"].status_note() and reason in run.machines["server"].status_note()
    )


@pytest.mark.thorough
def test_clipping_bounds_the_harm_of_a_large_sum() -> None:
    def honest_loss(rule: str, size: float) -> float:
        run = Planted(spec(15, aggregation=rule), (0,) * 5)
        if size:
            run.forge = lambda update: replace(
                update, weights=run.blob(sum=size * np.random.default_rng(0).normal(size=GOOD.shape))
            )
        run.run()
        held = [
            (torch.from_numpy(w), *run.rows.held_out(slot).take(slice(None))) for slot, w in enumerate(run.models()[:4])
        ]
        return np.mean([torch.nn.functional.cross_entropy(x @ w[:, :-1].T + w[:, -1], y).item() for w, x, y in held])

    undisturbed = honest_loss("mean", 0)
    assert honest_loss("clipped", 1e4) < 1.3 * undisturbed and honest_loss("mean", 1e4) > 2 * undisturbed


def test_the_server_needs_no_torch_and_takes_no_more_nodes_than_it_can_relate() -> None:
    job = job_from(spec(2, data={"name": "digits"}))
    method, _ = resolve_method(job)
    assert method.light_roles(job) == ["server"]
    run = InlineRun(job, PlainBackend(job, {}, 2), 2)
    run.queue.append(("server", Joined(Peer("trainer-128", "trainer", MAX_PAIRED_SLOTS, "far", "s", "edge", 1))))
    while not any(isinstance(event, Delivered) for _, event in run.queue):
        run.step()
    server = run.machines["server"]
    assert not run.backend._engines and server.slot_count == 2 and "only 128 nodes" in server.status_note()
    large = InlineRun(job, PlainBackend(job, {}, MAX_PAIRED_SLOTS + 1), MAX_PAIRED_SLOTS + 1)
    large.step()
    assert large.finished is not None and "only 128 nodes" in large.finished.why
    assert server.stop("stopped", (), 0.0)[0].refs == {"weights": server.relation}


@pytest.mark.parametrize(
    ("sections", "key"),
    [
        ({"evaluation": {"where": "central"}}, "evaluation.where"),
        ({"evaluation": {"where": "federated", "keep_best": True}}, "evaluation.keep_best"),
        ({"nodes": {"count": MAX_PAIRED_SLOTS + 1}}, "nodes"),
        ({"train": {"rounds": 1}}, "method.relate_every"),
        ({"train": {"lr": 0.5}}, "train.lr"),
        ({"aggregation": "median"}, "aggregation"),
        ({"stragglers": {"late": "accept"}}, "stragglers.late"),
        ({"participation": {"count": 2, "by": "importance"}}, "participation.by"),
        ({"compression": {"up": {"quantize": 4}}}, "compression"),
        ({"model": {"import": "some.where:Net"}}, "model"),
    ],
)
def test_keys_that_do_not_work_are_refused_by_name(sections: dict[str, Any], key: str) -> None:
    with pytest.raises(ConfigError, match=f"{key}: "):
        resolve_method(job_from(spec(5, **sections)))
