"""DP-SGD against plain autograd, in the built-in loop and in a TorchLearner, and what a node's preflight withholds."""

import numpy as np
import pytest
import torch
from torch import nn
from torch.nn.functional import cross_entropy
from torch.utils.data import DataLoader, TensorDataset

import foglearn
from fog_common.errors import ConfigError
from fog_common.privacy.accountant import ORDERS, Charge, compute_epsilon
from fog_learning.privacy.noise import DpSgdMechanism
from fog_learning.training.backends.torch import TorchBackend
from fog_learning.training.dp import sgd
from fog_learning.validation.job_reader import job_from

KEY = "07" * 32
X, Y = torch.randn(12, 4, generator=torch.Generator().manual_seed(0)), torch.arange(12) % 4


class Odd(nn.Module):
    def __init__(self, forward):
        super().__init__()
        self.layer, self.how = nn.Linear(4, 4), forward

    def forward(self, x):
        return self.how(self.layer, x)


def clipped_mean(model, x, y, clip):
    rows = []
    for row, label in zip(x, y, strict=True):
        gradient = flat(torch.autograd.grad(cross_entropy(model(row[None]), label[None]), model.parameters()))
        rows.append(gradient * min(1, clip / gradient.norm()))
    return torch.stack(rows).nan_to_num().mean(0)


def flat(tensors):
    return torch.cat([torch.as_tensor(each).flatten() for each in tensors])


@pytest.mark.parametrize(
    ("build", "batch"),
    [
        (
            lambda: nn.Sequential(
                nn.Unflatten(1, (1, 4)), nn.Conv1d(1, 2, 3), nn.GroupNorm(1, 2), nn.Flatten(), nn.Linear(4, 4)
            ),
            12,
        ),
        (lambda: Odd(lambda layer, x: layer(layer(x))), 1),
        (lambda: Odd(lambda layer, x: layer(x) @ layer.weight), 1),
        (lambda: Odd(lambda layer, x: layer(x + x.mean(0))), 1),
    ],
)
def test_each_row_is_clipped_also_where_opacus_would_be_wrong(build, batch):
    torch.manual_seed(0)
    model, calls = build(), []

    def steps(x):
        def losses(rows):
            calls.append(rows)
            return cross_entropy(model(x[rows]), Y[rows], reduction="none")

        return [
            flat(each)
            for each in sgd.noisy_gradients(model, losses, 12, DpSgdMechanism(0, 1, 2, 1.5, KEY), separable=True)
        ]

    torch.testing.assert_close(steps(X), [clipped_mean(model, X, Y, 1.5)] * 2)
    assert max(map(len, calls)) == batch
    spoilt = torch.cat([X[:-1], X[-1:] * torch.nan])
    torch.testing.assert_close(steps(spoilt), [clipped_mean(model, spoilt, Y, 1.5)] * 2)


def test_batches_are_poisson_samples():
    model, batches = nn.Linear(1, 1), []

    def losses(rows):
        batches.append(len(rows))
        return model(torch.ones(len(rows), 1))[:, 0]

    list(sgd.noisy_gradients(model, losses, 1000, DpSgdMechanism(1, 0.1, 300, 1, KEY), separable=True))
    assert np.mean(batches) == pytest.approx(100, abs=2) and np.var(batches) == pytest.approx(90, rel=0.25)


def test_mixed_charges_add_up_as_in_opacus():
    from opacus.accountants import RDPAccountant

    theirs = RDPAccountant()
    theirs.history = [(1.3, 0.05, 200), (8.0, 1.0, 3), (0.9, 0.001, 5000)]
    assert compute_epsilon([Charge(*each) for each in theirs.history], 1e-6) == pytest.approx(
        theirs.get_epsilon(1e-6, list(ORDERS))
    )


def test_the_noise_of_the_built_in_loop_has_the_variance_of_sigma():
    spec = {"name": "j", "method": {"name": "fedavg"}, "model": {"name": "mlp", "hidden": [1000]}, "train": {"lr": 1.0}}
    backend = TorchBackend(job_from(spec | {"privacy": {"dp": {"epsilon": 3}}}), {"t": 0}, 4)
    first, (rate, steps) = backend.initial_arrays(), backend.poisson_schedule(0)

    def trained(sigma, rate):
        weights = backend.run(
            "train", "t", {"weights": first, "mechanism": DpSgdMechanism(sigma, rate, 1, 0.5, KEY)}, {"steps": 1}
        )[0]["weights"]
        return flat(weights[name] for name in first)

    assert (rate, steps) == (32 / backend.count_rows(0), 10)
    assert float((trained(1.7, rate) - trained(0, rate)).var()) == pytest.approx((1.7 * 0.5 / 32) ** 2, rel=0.02)
    assert torch.allclose(trained(0, 0), flat(each.copy() for each in first.values()), atol=1e-9)


def learner(model, loss=cross_entropy, kind=foglearn.TorchLearner, **options):
    return kind(
        foglearn.Context(),
        model,
        DataLoader(TensorDataset(X, Y), 12, **options),
        loss=loss,
        optimizer=torch.optim.SGD(model.parameters(), 1.0),
    )


@pytest.mark.parametrize("loss", [cross_entropy, nn.CrossEntropyLoss()])
def test_a_torch_learner_with_a_loss_trains_plainly_or_privately(loss):
    mine = learner(model := nn.Linear(4, 4), loss)
    first, clipped, plain = mine.initial_weights(), clipped_mean(model, X, Y, 0.1), clipped_mean(model, X, Y, 1e9)
    weights, metrics = mine.train_privately(
        DpSgdMechanism(0, *mine.poisson_schedule(), 0.1, KEY), first, foglearn.Round()
    )
    assert metrics == {} and torch.allclose(flat(first.values()) - flat(weights.values()), clipped, atol=1e-6)
    weights, metrics = mine.train(first, foglearn.Round())
    assert metrics["loss"] > 0 and torch.allclose(flat(first.values()) - flat(weights.values()), plain, atol=1e-6)


def test_private_training_rejects_a_custom_loop_batch_norm_and_a_sampler():
    class CustomLoop(foglearn.TorchLearner):
        def train_model(self, loader, round):
            return None

    assert learner(nn.Linear(4, 4)).uses_our_loop and not learner(nn.Linear(4, 4), kind=CustomLoop).uses_our_loop
    with pytest.raises(ConfigError, match=r"BatchNorm1d.*use GroupNorm"):
        learner(nn.Sequential(nn.BatchNorm1d(4))).poisson_schedule()
    with pytest.raises(ConfigError, match="without a sampler"):
        learner(nn.Linear(4, 4), sampler=[1, 2]).poisson_schedule()


def node(tmp_path, classes=(), loss="cross_entropy", **data):
    table = tmp_path / "gait.csv"
    table.write_text("a,b,room,label\n" + "".join(f"{row},7,hall,{['run', 'walk'][row % 2]}\n" for row in range(50)))
    model = {"name": "mlp", "input_shape": [1], "classes": len(classes) or (1 if loss == "mse" else 2)}
    sections = {
        "data": {"name": "gait", "local": True, "scale": "none", "features": ["b"], **data},
        "privacy": {"dp": {"epsilon": 3, "classes": classes}},
    }
    return TorchBackend(
        job_from({"name": "j", "method": {"name": "fedavg"}, "model": model, "loss": loss, **sections}),
        {"t": 0},
        3,
        {"gait": str(table)},
    )


def test_the_preflight_reports_only_the_number_of_rows_and_holds_none_out(tmp_path):
    classes, numbers = node(tmp_path, ["walk", "fall", "run"]), node(tmp_path, loss="mse", label="a")
    for backend in (classes, numbers):
        assert backend.preflight() == []
        assert (
            backend.examples.rows,
            backend.examples.class_counts,
            backend.examples.moments,
            backend.classes.notes,
        ) == ({0: 50}, {}, None, ())
    assert classes.classes.names == ("fall", "run", "walk") and classes.rows.train(0).y[:2].tolist() == [1, 2]


def test_the_preflight_refuses_jobs_that_would_reveal_classes_or_a_vocabulary(tmp_path):
    for backend, reason in (
        (node(tmp_path), "list all of them"),
        (node(tmp_path, ["run", "sit"]), "does not list"),
        (node(tmp_path, ["run", "walk"], features=["room"]), "vocabulary"),
    ):
        (problem,) = backend.preflight()
        assert reason in problem and "walk" not in problem.public and "hall" not in problem.public


@pytest.mark.parametrize("unit", ["row", "node"])
def test_batch_norm_is_refused_before_training(unit):
    job = job_from(
        {
            "name": "j",
            "method": {"name": "fedavg"},
            "model": {"import": "support.odd_modules:BatchNormed"},
            "privacy": {"dp": {"epsilon": 3, "unit": unit}},
        }
    )
    (problem,) = TorchBackend(job, {"t": 0}, 3, allow_models=["support.odd_modules"]).preflight()
    assert "norm is a BatchNorm1d" in problem and "use GroupNorm" in problem


def test_a_node_without_opacus_says_what_to_install(tmp_path, monkeypatch):
    monkeypatch.setattr(sgd, "find_spec", lambda name: None)
    assert "foglearn[privacy]" in node(tmp_path).preflight()[0]
