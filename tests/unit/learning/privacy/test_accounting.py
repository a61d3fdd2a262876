"""The accountant, the ledger on the disk, and the guard that charges it before each training."""

import os
from collections import defaultdict

import numpy as np
import pytest

from fog_common.errors import OpError, Refused
from fog_common.privacy.accountant import Charge, compute_epsilon, noise_multiplier
from fog_common.privacy.budget import PrivacyBudget
from fog_common.privacy.ledger import FolderLedgerStore, LedgerEntry, epsilon_spent
from fog_common.runtime.checkpoints.task_log import MemoryLog
from fog_learning.core.arrays import Arrays
from fog_learning.privacy.guard import PrivacyGuard
from fog_learning.privacy.noise import SecretStream
from fog_learning.privacy.secrets import NodeSecrets
from fog_learning.validation.job_reader import job_from
from fog_testkit.campaigns.oracles.privacy import PrivacyOracle

ENTRY = LedgerEntry("job@1", 1, "row", 1.0, 0.1, 50)


@pytest.mark.parametrize(
    ("charge", "expected"),
    [
        ((1.1, 256 / 60_000, 14_063), 2.5971),
        ((1.287, 0.05, 200), 3.3403),
        ((1.0, 0.1, 100), 7.9729),
        ((5.0, 1, 30), 5.2527),
    ],
)
def test_epsilon_is_that_of_dp_accounting(charge, expected):
    assert compute_epsilon([Charge(*charge)], 1e-5) == pytest.approx(expected, abs=1e-4)
    assert noise_multiplier(expected, 1e-5, *charge[1:]) == pytest.approx(charge[0], rel=1e-4)


def test_the_secret_noise_stream_is_normally_distributed():
    from scipy.stats import kstest

    values = SecretStream(bytes(32)).normal(200_001)
    assert len(np.unique(values)) == 200_001 and kstest(values, "norm").pvalue > 0.01


def test_a_torn_line_is_dropped_and_any_other_damage_is_refused(tmp_path):
    ledgers = FolderLedgerStore(tmp_path)
    with ledgers.locked():
        ledgers.append("a/b", ENTRY)
    path, intact = ledgers.path("a/b"), ledgers.path("a/b").read_bytes()
    for content in (intact + b'{"job":"jo', intact + bytes(40), intact.rstrip(), intact.replace(b"\n", b"\r\n")):
        path.write_bytes(content)
        ledgers.append("a/b", ENTRY)
        assert not ledgers.create("a/b")
        assert [state.text for state in ledgers.states({})] == ["a/b: ε 7.97 spent per row (δ 1e-05), by 1 job(s)"]
    for content, line in ((b"", 1), (intact.replace(b":1}", b":2}"), 1), (intact.replace(b":50", b":-5"), 2)):
        path.write_bytes(content)
        with pytest.raises(Refused, match=f"line {line} of the privacy ledger"):
            ledgers.read("a/b")


class Node(PrivacyOracle):
    """Notes the entries on the disk at the time of each training."""

    def __init__(self, folder, name="first", budget=None, unit="row"):
        spec = {"name": name, "method": {"name": "fedavg"}, "model": {"name": "mlp"}, "train": {"rounds": 2}}
        super().__init__(job_from(spec | {"privacy": {"dp": {"epsilon": 3, "unit": unit, "clip": 2.0}}}), {}, 4)
        self.ledgers, self.logs, self.seen = FolderLedgerStore(folder), defaultdict(MemoryLog), []
        budgets = budget and {"digits": PrivacyBudget(budget)}
        self.guard = PrivacyGuard(
            self.job, self, 4, NodeSecrets(name, os.urandom), self.logs.__getitem__, self.ledgers, budgets
        )

    def run(self, op, task, inputs, params):
        self.seen.append((len(self.ledgers.read("digits") or ()), inputs.get("mechanism")))
        return super().run(op, task, inputs, params)

    def train(self, number, weights=None):
        outputs, metrics = self.guard.run(
            "train", "trainer-0", {"weights": weights or self.initial_arrays()}, {"slot": 0, "round": number}
        )
        return outputs["weights"], metrics


def test_the_ledger_is_charged_before_training_and_a_saved_update_is_resent_for_free(tmp_path):
    node = Node(tmp_path)
    weights, metrics = node.train(1)
    assert metrics.keys() == {"examples", "epsilon_spent"}
    assert node.encode(node.train(1)[0]) == node.encode(weights)
    assert node.train(1, weights)[1]["epsilon_spent"] == pytest.approx(3, abs=1e-4)
    assert node.train(2)[1]["epsilon_spent"] <= 3
    assert [(entries, mechanism.rate) for entries, mechanism in node.seen] == [(1, 0.1), (2, 0.1), (2, 0.0)]
    assert not node.violations


def test_a_budget_holds_across_jobs_and_needs_its_ledger(tmp_path):
    first, second = Node(tmp_path, budget=3.5), Node(tmp_path, "second", 3.5)
    assert "--create digits" in first.guard.preflight([0])[0]
    with pytest.raises(Refused, match="ledger is missing"):
        first.train(1)
    first.ledgers.create("digits")
    assert first.guard.preflight([0]) == second.guard.preflight([0]) == []
    first.train(1), first.train(2), second.train(1)
    assert first.guard.preflight([0]) == []
    assert "of its budget of 3.5" in second.guard.preflight([0])[0]
    with pytest.raises(Refused, match=r"lower privacy\.dp\.epsilon"):
        second.train(2)
    assert 3 < epsilon_spent(first.ledgers.read("digits"), 1e-5) <= 3.5 and len(second.seen) == 1


def test_training_is_refused_if_the_ledger_cannot_be_written(tmp_path):
    node = Node(tmp_path / "gone")
    with pytest.raises(OpError, match="ledger cannot be written"):
        node.train(1)
    assert not node.seen


def test_node_level_dp_clips_updates_weights_them_equally_and_adds_noise(tmp_path):
    like, means = Arrays({"w": np.zeros(100_000)}), []
    for length in (0.0, 50.0):
        node = Node(tmp_path, unit="node")
        guard = PrivacyGuard(node.job, node, 4, NodeSecrets("job", bytes), node.logs.__getitem__, node.ledgers)
        inputs = {"like": like, "add0": like, "add1": Arrays({"w": length * np.eye(1, 100_000)[0]})}
        means.append(
            guard.run(
                "combine", "server", inputs, {"updates": 2, "n0": 1, "n1": 999, "rule": "clipped", "byzantine": 0}
            )[0]["weights"]["w"]
        )
    assert means[0].std() == pytest.approx(noise_multiplier(3, 1e-5, 1, 2) * 2.0 / 4, rel=0.01)
    assert np.linalg.norm(means[1] - means[0]) == pytest.approx(2.0 / 4)


def test_node_level_dp_charges_a_repeated_round_until_the_budget_is_spent(tmp_path):
    node = Node(tmp_path, unit="node")
    sent = [node.encode(node.train(number)[0]) == node.encode(node.initial_arrays()) for number in (1, 1, 2)]
    assert sent == [False, False, True] and len(node.ledgers.read("digits")) == 2
