"""How the strategy that nodes find in a Flower app joins its job. A plain Learner stands for the app, so these tests
need no Flower.
"""

from __future__ import annotations

from types import SimpleNamespace

import numpy as np
import pytest
import yaml
from msgspec import UNSET
from msgspec.structs import replace

from fog_common.errors import ConfigError
from fog_common.wire.data.inputs import ExampleSummary, FlowerStrategy
from fog_coordinator.preflight import flower as lifecycle
from fog_learning.core.arrays import Arrays
from fog_learning.job.flower import describe_strategy, without_added_strategy
from fog_learning.job.sections import job_spec
from fog_learning.strategies.base import Update, Updates
from fog_learning.strategies.flower import Bulyan, FedAdam, Krum
from fog_learning.validation.flower_app import ServerAppInfo, server_warnings, with_flower_strategy
from fog_learning.validation.job_reader import job_from
from fog_sim.costs import torch_backend
from fog_sim.links import PRESETS
from fog_sim.local import run_local
from fog_sim.world import Simulation

MOMENTUM = FlowerStrategy("FedAvgM", {"server_learning_rate": 2.0, "server_momentum": 0.5})
MEDIAN = FlowerStrategy("FedMedian")
SOURCE = """
import numpy as np
from fog_learning.training.learner import Learner

class Stepper(Learner):
    def num_examples(self):
        return 1

    def initial_weights(self):
        return {"w": np.zeros(1, np.float32)}

    def train(self, weights, round):
        return {"w": weights["w"] + 1}, {}
"""


def job_of(project="", **keys):
    plain = {
        "name": "app",
        "method": {"name": "fedavg"},
        "nodes": {"count": 3},
        "train": {"rounds": 2},
        "evaluation": {"where": "none"},
    }
    return job_from({**plain, "learner": {"flower": "stepper:Stepper", "project": str(project)}, **keys})


def reporting(strategy):
    def open_backend(job, slots, roster_size):
        backend, costs = torch_backend(
            replace(job, learner=replace(job.learner, flower="", factory=job.learner.flower)), slots, roster_size
        )
        backend.examples = replace(backend.examples, flower=strategy)
        return backend, costs

    return open_backend


def warnings(job, strategy, begun=False):
    return list(server_warnings(job, ServerAppInfo(strategy), begun))


def test_the_reported_strategy_runs(tmp_path):
    (tmp_path / "stepper.py").write_text(SOURCE)
    run = run_local(job_of(tmp_path), backend=reporting(MOMENTUM))
    assert run.weights["w"] == 2 * 1 + 2 * 1.5
    assert describe_strategy(run.backend.job) == "FedAvgM(server_learning_rate=2, server_momentum=0.5)"


@pytest.mark.slow
@pytest.mark.parametrize("keeps_journal", [True, False])
def test_the_strategy_outlives_the_coordinator(tmp_path, keeps_journal):
    (tmp_path / "stepper.py").write_text(SOURCE)
    world = Simulation(3, PRESETS["lan"], reporting(MOMENTUM))
    name, coordinator = world.submit(job_spec(job_of(tmp_path))), world.coordinator
    job = coordinator.core.job_table[name].job
    world.kernel.run(world.kernel.now + 60, lambda: "strategy" in job.spec)
    world.kernel.run(world.kernel.now + 0.01, lambda: job.state == "running")
    coordinator.kill()
    if not keeps_journal:
        coordinator.rows.clear()
    coordinator.boot()
    world.kernel.run(world.kernel.now + 600, lambda: name in coordinator.results)
    assert Arrays.decode(coordinator.results[name])["w"] == 5


def agreed(monkeypatch, **reports):
    workers = {
        node: SimpleNamespace(examples=ExampleSummary((), flower=strategy))
        for node, strategy in sorted(reports.items())
    }
    monkeypatch.setattr(lifecycle, "workers_of", lambda job, registry: workers)
    return lifecycle._agreed_strategy(None, None)


def test_nodes_must_agree_unless_they_report_nothing(monkeypatch):
    assert agreed(monkeypatch, a=MEDIAN, b=UNSET, c=MEDIAN) == MEDIAN
    with pytest.raises(ConfigError, match="FedMedian on a; FedAvg on b"):
        agreed(monkeypatch, a=MEDIAN, b=FlowerStrategy("FedAvg"))


@pytest.mark.parametrize(
    "strategy",
    [
        FlowerStrategy("Strategy"),
        FlowerStrategy("FedMedian", {"beta": 0.1}),
        FlowerStrategy("FedTrimmedAvg", {"beta": 0.5}),
        FlowerStrategy("Krum", {"num_malicious_nodes": 1.5}),
    ],
)
def test_an_invalid_reported_strategy_is_refused(monkeypatch, strategy):
    with pytest.raises(ConfigError, match=f"a: .*{strategy.name}"):
        agreed(monkeypatch, a=strategy)


@pytest.mark.parametrize("keys", [{}, {"aggregation": {"strikes": 5}}])
def test_a_submission_that_is_repeated_is_still_the_same_job(keys):
    job = job_of(**keys)
    amended = with_flower_strategy(job, MEDIAN)
    assert amended.averaging == replace(job.averaging, rule="each")
    assert without_added_strategy(job_spec(amended)) == without_added_strategy(job_spec(job))
    assert warnings(amended, MEDIAN, begun=True) == []


@pytest.mark.parametrize(
    "keys",
    [
        {"method": {"name": "fog"}},
        {"rounds": {"mode": "async", "buffer": 2}},
        {"privacy": {"secure_aggregation": True}},
    ],
)
def test_a_server_optimiser_goes_with_trees_asynchronous_rounds_and_secure_aggregation(keys):
    assert with_flower_strategy(job_of(**keys), MOMENTUM).strategy.arguments == MOMENTUM.arguments


@pytest.mark.parametrize(
    ("keys", "strategy", "text"),
    [
        ({"method": {"name": "gossip"}}, MOMENTUM, "set `method: {name: fedavg}`"),
        ({"method": {"name": "fog"}}, MEDIAN, "set `aggregation: median`"),
        ({"rounds": {"mode": "async", "buffer": 2}}, MEDIAN, "remove the section `rounds`"),
        ({"privacy": {"secure_aggregation": True}}, MEDIAN, "privacy.secure_aggregation hides"),
        ({"stragglers": {"late": "accept"}}, MEDIAN, "set late: drop"),
    ],
)
def test_a_strategy_that_does_not_go_with_the_job_is_named_with_a_remedy(keys, strategy, text):
    (warning,) = warnings(job_of(**keys), strategy)
    assert strategy.name in warning and "is ignored" in warning and text in warning


@pytest.mark.parametrize(
    ("keys", "strategy", "differs"),
    [
        ({"aggregation": "median"}, MEDIAN, False),
        ({"aggregation": "median"}, MOMENTUM, True),
        ({"method": {"name": "fedavg", "server_optimizer": "momentum", "server_lr": 2, "beta1": 0.5}}, MOMENTUM, False),
        ({"method": {"name": "fedavg", "server_optimizer": "momentum"}}, MOMENTUM, True),
        ({"method": {"name": "fedavg", "server_optimizer": "none"}}, MOMENTUM, True),
        ({"strategy": {"import": "mine:Strategy"}}, MEDIAN, True),
    ],
)
def test_the_job_files_strategy_overrides_the_flower_apps(keys, strategy, differs):
    assert with_flower_strategy(job_of(**keys), strategy) is None
    assert len(warnings(job_of(**keys), strategy)) == differs


def test_a_job_that_began_without_its_strategy_gets_a_warning_with_working_keys():
    strategy = FlowerStrategy("FedAdagrad", {"eta": 0.1, "tau": 1e-9})
    assert warnings(job_of(), strategy) == []
    (warning,) = warnings(job_of(), strategy, begun=True)
    assert job_of(**yaml.safe_load(warning.split("`")[1])) == with_flower_strategy(job_of(), strategy)


@pytest.mark.parametrize("strategy", [FedAdam(0.1, 1e-9, 0.9, 0.99), Krum(0), Bulyan(0)])
def test_strategies_preserve_masks_counters_and_frozen_weights(strategy):
    weights = {"mask": np.array([-np.inf, 0], np.float32), "count": np.array(0), "frozen": np.array([1e-4], np.float32)}
    update = Update(weights | {"count": np.array(4), "frozen": weights["frozen"] + np.float32(1e-10)})
    new = strategy.aggregate(weights, Updates([update] * 3), {})
    assert (new["mask"].tolist(), new["count"]) == ([-np.inf, 0], 4)
    assert new["frozen"] == pytest.approx(1e-4, abs=1e-9)
