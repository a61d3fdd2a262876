"""Noisy accuracy under differential privacy: what it costs, what one row can change, and whether its
error bar is true.
"""

import math
from collections import defaultdict
from random import Random

import numpy as np
import pytest
import torch
from msgspec import UNSET
from torch import nn
from torch.utils.data import DataLoader, TensorDataset

from fog_common.errors import ConfigError, OpError
from fog_common.privacy.accountant import noise_multiplier
from fog_common.privacy.budget import PrivacyBudget
from fog_common.privacy.ledger import FolderLedgerStore, LedgerEntry, MemoryLedgerStore, epsilon_spent
from fog_common.runtime.checkpoints.task_log import MemoryLog
from fog_learning.core.arrays import Arrays
from fog_learning.core.evaluation.evaluation_sums import federated_metrics
from fog_learning.core.evaluation.job_metrics import JobMetrics
from fog_learning.core.evaluation.noisy_accuracy import ACCURACY, VARIANCE, noisy_partial_result
from fog_learning.core.op import FINAL_EVALUATION_PARAM
from fog_learning.data.base import Dataset
from fog_learning.privacy.guard import PrivacyGuard
from fog_learning.privacy.secrets import NodeSecrets
from fog_learning.training.backends.torch import TorchBackend
from fog_learning.training.torch_learner.private_evaluation import count_correct
from fog_learning.validation.job_reader import job_from

ROUNDS = 3
JOB = {
    "name": "job",
    "method": {"name": "fedavg"},
    "model": {"name": "mlp"},
    "train": {"rounds": ROUNDS},
    "evaluation": {"where": "federated"},
    "privacy": {"dp": {"epsilon": 3}},
}
NOTHING = {"examples": 0.0}


class Node:
    """A guard around a backend that answers 80 of 100 rows correctly, and records how many entries the ledger had at
    each op.
    """

    def __init__(self, spec=JOB, ledgers=None, budget=None):
        self.job, self.ledgers, self.logs = job_from(spec), ledgers or MemoryLedgerStore(), defaultdict(MemoryLog)
        self.budgets, self.rng = budget and {"digits": PrivacyBudget(budget)}, Random(0)
        self.entries_at_op, self.crashes = [], False
        self.restart()

    def restart(self):
        self.guard = PrivacyGuard(
            self.job, self, 4, NodeSecrets("job", self.rng.randbytes), self.logs.__getitem__, self.ledgers, self.budgets
        )

    @property
    def entries(self):
        return self.ledgers.read("digits") or []

    def poisson_schedule(self, slot):
        return 0.1, 5

    def data_sets(self, slot):
        return ["digits"]

    def encode(self, value):
        return value.encode()

    def run(self, op, task, inputs, params):
        self.entries_at_op.append(len(self.entries))
        if self.crashes:
            raise OpError("killed")
        return {}, {"examples": 100.0, "correct": 80.0, "loss": 0.123}

    def evaluate(self, model, final=False):
        numbers = {"slot": 0, FINAL_EVALUATION_PARAM: 1} if final else {"slot": 0}
        return self.guard.run(
            "evaluate_local", "trainer-0", {"weights": Arrays({"w": np.array([float(model)])})}, numbers
        )[1]

    def train(self, number):
        return self.guard.run("train", "trainer-0", {}, {"slot": 0, "round": number})[1]

    def finish(self):
        for number in range(1, ROUNDS + 1):
            self.train(number)
            self.evaluate(number, final=number == ROUNDS)


def test_trainings_and_evaluations_together_spend_the_epsilon_of_the_job():
    node = Node()
    node.finish()
    assert [each.purpose for each in node.entries] == ["training", "evaluation"] * 2 + ["training", "final_evaluation"]
    assert 2.9999 < epsilon_spent(node.entries, 1e-5) <= 3
    assert node.entries_at_op == [1, 2, 3, 4, 5, 6]
    assert set(node.guard.noise) == {(each.sigma, each.rate) for each in node.entries}


def test_evaluation_adds_little_noise_to_training_and_none_to_other_jobs():
    evaluated, central = Node(), Node(JOB | {"evaluation": {}})
    for node in (evaluated, central):
        node.train(1)
    assert central.entries[0].sigma == noise_multiplier(3, 1e-5, 0.1, 5 * ROUNDS)
    assert 1 < evaluated.entries[0].sigma / central.entries[0].sigma < 1.06


def test_the_reported_epsilon_covers_the_evaluation_that_follows():
    node = Node()
    reported = node.train(1)["epsilon_spent"]
    node.evaluate(1, final=True)
    assert epsilon_spent(node.entries, 1e-5) <= reported < 3


def test_only_the_noisy_accuracy_and_the_row_count_leave_the_node():
    assert Node().evaluate(1).keys() == {"examples", ACCURACY, VARIANCE}


@pytest.mark.parametrize("privacy", [{"epsilon": 3}, {"epsilon": 3, "unit": "node"}])
def test_a_private_job_without_federated_evaluation_answers_no_request_for_one(privacy):
    node = Node(JOB | {"evaluation": {"where": "none"}, "privacy": {"dp": privacy}})
    assert node.evaluate(1, final=True) == NOTHING
    assert node.entries_at_op == []


def test_a_repeated_evaluation_gives_the_saved_answer_at_no_cost():
    node = Node()
    first = node.evaluate(1)
    node.restart()
    assert node.evaluate(1) == first
    assert node.entries_at_op == [1]


def test_an_interrupted_evaluation_goes_on_at_no_cost():
    node = Node()
    node.crashes = True
    with pytest.raises(OpError, match="killed"):
        node.evaluate(1, final=True)
    node.crashes = False
    node.restart()
    assert node.evaluate(1, final=True) == Node().evaluate(1, final=True)
    assert len(node.entries) == 1


def test_new_noise_is_charged_once_the_saved_answer_is_lost():
    node = Node()
    node.evaluate(1)
    node.logs.clear()
    node.evaluate(1)
    assert len(node.entries) == 2


def test_an_evaluation_fails_if_its_answer_cannot_be_saved():
    node = Node()
    node.logs.default_factory = lambda: MemoryLog(lambda: True)
    with pytest.raises(OpError, match="cannot be saved"):
        node.evaluate(1)


def test_extra_evaluations_use_no_budget_of_training_or_the_final_evaluation():
    node = Node()
    assert [node.evaluate(model) == NOTHING for model in range(4)] == [False, False, True, True]
    for number in range(1, ROUNDS + 3):
        node.train(number)
    assert [node.evaluate(model, final=True) == NOTHING for model in (8, 9)] == [False, True]
    assert sum(each.purpose == "training" for each in node.entries) == ROUNDS
    assert epsilon_spent(node.entries, 1e-5) <= 3


@pytest.mark.parametrize(("budget", "fits"), [(2.99, False), (3.0, True)])
def test_the_preflight_counts_the_evaluations_against_a_budget(tmp_path, budget, fits):
    node = Node(ledgers=FolderLedgerStore(tmp_path), budget=budget)
    with node.ledgers.locked():
        node.ledgers.create("digits")
    assert (node.guard.preflight([0]) == []) == fits
    if fits:
        node.finish()
        assert node.guard.preflight([0]) == []


def test_a_ledger_line_for_training_omits_the_purpose_field(tmp_path):
    ledgers = FolderLedgerStore(tmp_path)
    with ledgers.locked():
        ledgers.append("gait", LedgerEntry("job", 1, "row", 1.0, 0.1, 5))
    assert b"purpose" not in ledgers.path("gait").read_bytes()


def test_the_error_bar_covers_the_true_accuracy_in_95_percent_of_the_draws():
    node, draws = Node(), []
    for _ in range(400):
        parts = {}
        for slot in range(3):
            node.ledgers.entries.clear()
            node.logs.clear()
            parts[slot] = node.evaluate(1, final=True)
        draws.append(federated_metrics(parts))
    covered = sum(abs(each["accuracy"] - 0.8) <= each["accuracy_error_bar"] for each in draws) / len(draws)
    assert 0.92 <= covered <= 0.98
    assert np.std([each["accuracy"] for each in draws]) == pytest.approx(
        node.entries[0].sigma * math.sqrt(3) / 300, rel=0.1
    )


@pytest.mark.parametrize("metrics", [UNSET, JobMetrics({}, has_learner=True)])
def test_only_the_pooled_accuracy_is_clamped(metrics):
    above, below = noisy_partial_result(10, 10, 4.0, 1.0), noisy_partial_result(24, 30, 4.0, -1.0)
    assert federated_metrics({0: above}, metrics)["accuracy"] == 1.0
    error_bar = 1.96 * math.sqrt(2 * (16 + 1 / 12)) / 40
    assert federated_metrics({0: above, 1: below}, metrics) == pytest.approx(
        {"accuracy": 34 / 40, "accuracy_error_bar": error_bar, "report/examples": 40}, rel=1e-4
    )


@pytest.mark.parametrize("metrics", [UNSET, JobMetrics({}, has_learner=True)])
@pytest.mark.parametrize(
    "wrong",
    [{ACCURACY: 50.0}, {ACCURACY: math.nan}, {VARIANCE: -1.0}, {VARIANCE: math.inf}, {"examples": 0.0}, {"loss": 1.0}],
)
def test_an_impossible_partial_result_is_left_out(metrics, wrong):
    honest = noisy_partial_result(8, 10, 4.0, 0.0)
    assert federated_metrics({0: honest | wrong, 1: honest}, metrics) == federated_metrics({1: honest}, metrics)


# -- what one row can change ---------------------------------------------------------------


class MixesRows(nn.Linear):
    """Its answer for each row depends on the other rows of the batch, and on the batch before."""

    def __init__(self, input_shape=(1,), classes=2):
        super().__init__(*input_shape, classes)
        self.before = 0.0

    def forward(self, x):
        score, self.before = x.mean() + self.before, x.mean().item() + self.before
        return torch.stack([-score, score]).expand(len(x), 2) + 0 * super().forward(x)


def loader_of(x, y):
    return DataLoader(TensorDataset(torch.tensor(x).reshape(-1, 1), torch.tensor(y)), batch_size=8)


def backend_on(x, y, model=None, names=()):
    dataset = Dataset(
        "gait",
        np.array(x, np.float32).reshape(-1, 1),
        np.array(y),
        np.empty((0, 1), np.float32),
        np.empty(0, int),
        2,
        None,
        names,
    )
    model = (model or {"name": "mlp"}) | {"input_shape": [1], "classes": 2}
    privacy = {"dp": {"epsilon": 3, "classes": names}}
    job = job_from(JOB | {"model": model, "data": {"name": "gait", "local": True, "scale": "none"}, "privacy": privacy})
    return TorchBackend(job, {"trainer-0": 0}, 1, read=lambda *_: dataset, allow_models=[__name__])


@pytest.mark.parametrize("first", [-1e6, math.nan])
def test_a_row_changes_only_its_own_answer_in_a_learner(first):
    assert count_correct(MixesRows(), loader_of([first] + [1.0] * 19, [1] * 20), None) == (20, 19)


def test_random_transforms_of_held_out_rows_do_not_follow_from_the_public_seed():
    loader, draws = loader_of([1.0], [1]), []
    model = nn.Linear(1, 2)
    model.register_forward_hook(lambda *_: record(float(torch.rand(1, dtype=torch.float64))))
    record = draws.append
    for _ in range(2):
        torch.manual_seed(0)
        count_correct(model, loader, None)
    assert len(set(draws)) == 2


def test_a_row_changes_only_its_own_answer_in_a_custom_module():
    backend = backend_on([1.0] * 100, [1] * 100, {"import": f"{__name__}:MixesRows"})
    backend.rows.held_out(0).x[0] = -1e6
    counts = backend.run("evaluate_local", "trainer-0", {"weights": backend.models.initial_weights()}, {"slot": 0})[1]
    assert counts == {"examples": 20, "correct": 19}


@pytest.mark.parametrize(("loss", "correct"), [(nn.BCEWithLogitsLoss(), 3), (nn.BCELoss(), 2)])
def test_a_binary_classifier_is_counted_at_the_threshold_of_its_loss(loss, correct):
    model = nn.Linear(1, 1)
    nn.init.ones_(model.weight), nn.init.zeros_(model.bias)
    assert count_correct(model, loader_of([-1.0, 0.25, 0.75, math.nan], [0.0, 1.0, 1.0, 0.0]), loss) == (4, correct)


@pytest.mark.parametrize(
    ("loader", "error"),
    [(None, "test_loader must be a DataLoader"), (loader_of([1.0], [0.5]), "counts a classifier's right answers")],
)
def test_a_learner_whose_correct_answers_cannot_be_counted_is_refused(loader, error):
    with pytest.raises(ConfigError, match=error):
        count_correct(nn.Linear(1, 1), loader, nn.MSELoss())


def test_replacing_a_row_of_files_sorted_by_class_replaces_at_most_one_held_out_row():
    def held_out(x, y):
        return set(backend_on(x, y, names=("cat", "dog")).rows.held_out(0).x.flatten().tolist())

    before, after = held_out(range(200), [0] * 100 + [1] * 100), held_out(range(1, 201), [0] * 99 + [1] * 101)
    assert len(before) == len(after) == 40
    assert min(before) < 100 <= max(before)
    assert len(before - after) <= 1


def test_copies_of_a_row_are_divided_like_other_rows():
    backend = backend_on([0] * 200 + [1] * 200, [0] * 200 + [1] * 200)
    assert 20 < backend.rows.held_out(0).y.sum() < 60
