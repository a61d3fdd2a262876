"""Data sets that are recorded from a source share its privacy budget and its ledger."""

from __future__ import annotations

import os
from collections import defaultdict
from pathlib import Path
from types import SimpleNamespace
from typing import Any

import pytest
from msgspec.structs import replace

from fog_agent.daemon.node import privacy_ledgers
from fog_agent.shared.policy import Policy
from fog_common.errors import ConfigError
from fog_common.privacy.budget import PrivacyBudget
from fog_common.privacy.ledger import FolderLedgerStore, LedgerEntry
from fog_common.wire.control.messages import DesiredJob, Placement
from fog_common.wire.control.peers import Peer
from fog_common.wire.data.contents import DatasetContents
from fog_learning.privacy.guard import PrivacyGuard
from fog_learning.privacy.secrets import NodeSecrets
from fog_learning.validation.job_reader import job_from
from support.agent_core import new_core
from support.recording_node import RecordingNode, waves

BUDGET = {"privacy_budgets": {"pump": {"epsilon": 4}}}


def job_on_node(role: str = "trainer", **spec: Any) -> DesiredJob:
    return DesiredJob("job", spec, Placement("job", 1, "server", (Peer("task", role, 0, "pi-1", "home", "edge"),)), 0)


@pytest.fixture
def node(tmp_path: Path) -> RecordingNode:
    node = RecordingNode(tmp_path, BUDGET)
    for name, source in (("monday", "pump"), ("tuesday", "pump"), ("open", "fan")):
        node.record(name, waves(), source=source, duration_s=5)
    return node


@pytest.mark.parametrize(
    "changes", [{"policy": BUDGET}, {"policy": BUDGET, "sources": {}}, {"sources": {}}], ids=["same", "source", "both"]
)
def test_the_budget_holds_even_after_the_source_and_the_budget_are_removed(node, changes):
    node = RecordingNode(node.folder, **changes)
    privacy_ledgers.check_budgets(node.config)
    policy = node.datasets.added_to(node.config).policy
    assert "monday has a privacy budget" in policy.refusal("pi-1", job_on_node(data={"name": "monday", "local": True}))
    assert "privacy budget" in policy.stats_refusal("ada", "tuesday")
    assert policy.refusal("pi-1", job_on_node(data={"name": "open"})) is policy.stats_refusal("ada", "open") is None
    (described,) = node.order("list", "monday").datasets
    assert described.private and not described.quantities and not described.other_quantities
    assert (described.recordings[0].count, described.recordings[0].size_bytes) == (None, None)
    privacy_ledgers.create(node.config, ["monday"])
    (ledger,) = privacy_ledgers.PrivacyLedgerReader(node.config, node.folder).states()
    assert ledger.text.startswith("pump: ε 0 of 4 spent")


def test_a_running_agent_hides_the_contents_of_a_new_data_set_with_a_budget(node):
    core = new_core(policy=node.config.policy)
    core.on_policy(node.datasets.added_to(node.config).policy)
    core.on_dataset_contents((DatasetContents("monday", 16, 4), DatasetContents("open", 16, 4)), 2.0)
    assert ["privacy budget" in contents.problem for contents in core.profile.contents] == [True, False]


def test_recording_again_does_not_reset_what_was_spent(node):
    def problems(name: str) -> list[str]:
        spec = {"name": name, "method": {"name": "fedavg"}, "model": {"name": "mlp"}, "privacy": {"dp": {"epsilon": 3}}}
        backend: Any = SimpleNamespace(poisson_schedule=lambda slot: (0.1, 10), data_sets=lambda slot: [name])
        budgets = node.datasets.added_to(node.config).policy.privacy_budgets
        secrets, logs = NodeSecrets(name, os.urandom), defaultdict(list)
        guard = PrivacyGuard(job_from(spec), backend, 1, secrets, logs.get, ledgers, budgets, node.datasets.sources)
        return guard.preflight([0])

    ledgers = FolderLedgerStore(node.folder)
    assert "--create pump" in problems("monday")[0]
    privacy_ledgers.create(node.config, ["pump"])
    assert problems("monday") == []
    ledgers.append("pump", LedgerEntry("earlier", 1, "row", sigma=1.3, rate=1.0, steps=1))
    for name in ("monday", "tuesday"):
        node.order("delete", name)
    node.record("wednesday", waves(), duration_s=5)
    assert "of its budget of 4" in problems("wednesday")[0]
    assert problems("open") == []


def test_a_budget_is_given_to_the_source_and_not_to_one_of_its_data_sets(node):
    config = RecordingNode(node.folder, {"privacy_budgets": {"open": {"epsilon": 1}}}).config
    with pytest.raises(ConfigError, match="give the budget to fan instead"):
        privacy_ledgers.check_budgets(config)


@pytest.mark.parametrize(
    ("role", "method", "is_refused"),
    [
        ("entry", {"sources": ["belt", "pump"], "cut": "auto"}, True),
        ("entry", {"sources": ["pump"], "cut": ["block1"]}, True),
        ("entry", {"sources": ["pump"], "cut": "none"}, False),
        ("entry", {"sources": ["belt"], "cut": "auto"}, False),
        ("segment", {"sources": ["pump"], "cut": "auto"}, False),
    ],
)
def test_a_model_that_reads_a_source_with_a_budget_is_not_split(role, method, is_refused):
    job = replace(job_on_node(role, method={"name": "serve", **method}), deployment=SimpleNamespace(releases=()))
    refusal = Policy(privacy_budgets={"pump": PrivacyBudget(4)}).refusal("pi-1", job)
    assert "without method.cut" in refusal if is_refused else refusal is None


def test_a_learner_cannot_read_a_running_recording_whose_budget_was_removed(tmp_path):
    RecordingNode(tmp_path, BUDGET).start("monday")
    node = RecordingNode(tmp_path)
    policy = node.datasets.added_to(node.config).policy
    assert "pump has a privacy budget" in policy.refusal("pi-1", job_on_node(learner={"import": "mine:Learner"}))
