"""The server side of Flower apps: strategies give Flower's results, privacy is not lost, and what is ignored is named."""

from __future__ import annotations

import json
import os
import runpy
import shutil
import subprocess
from contextlib import closing
from pathlib import Path

import numpy as np
import pytest

import foglearn
from e2e.conftest import Fleet
from fog_common.wire.data.inputs import FlowerStrategy
from fog_learning.job.flower import validate_arguments
from fog_learning.job.sections import job_spec
from fog_learning.strategies import flower
from fog_learning.strategies.base import Update, Updates
from fog_learning.strategies.fedavg import FedAvg
from fog_learning.training.backends.learner import LearnerBackend
from fog_learning.validation.job_reader import job_from, load_job
from fog_sim.local import run_local

HERE = Path(__file__).parent
PROJECT = HERE / "any_server"
UPDATES = runpy.run_path(str(PROJECT / "updates.py"))
NODES, ROUNDS = 8, 5
pytestmark = pytest.mark.skipif(not os.environ.get("FOGLEARN_PYTHON"), reason="make test-flower installs Flower")

OF_BOTH_APIS = [
    "FedAvg(",
    "FedAvgM(",
    "FedAvgM(server_learning_rate=0.7, server_momentum=0.6,",
    "FedAvgM(server_learning_rate=1.5,",
    "FedAdam(",
    "FedAdam(eta=0.3, beta_1=0.5, beta_2=0.8, tau=0.01,",
    "FedYogi(",
    "FedYogi(eta=0.2, beta_1=0.7, beta_2=0.6, tau=0.05,",
    "FedAdagrad(eta=0.4, tau=0.1,",
    "FedProx(proximal_mu=0.25,",
    "FedMedian(",
    "FedTrimmedAvg(",
    "FedTrimmedAvg(beta=0.3,",
    "Krum(",
]
STRATEGIES = [
    *(f"new.{start})" for start in OF_BOTH_APIS),
    *(f"old.{start} **settings)" for start in OF_BOTH_APIS),
    "new.Krum(num_malicious_nodes=3)",
    "new.MultiKrum(num_malicious_nodes=2, num_nodes_to_select=3)",
    "new.Bulyan(num_malicious_nodes=1)",
    "old.Krum(num_malicious_clients=2, num_clients_to_keep=3)",
    "old.Bulyan(num_malicious_clients=1, to_keep=0)",
    "old.FaultTolerantFedAvg()",
    "Renamed(eta=0.05)",
]
CENTRAL_DP = "new.DifferentialPrivacyServerSideFixedClipping(new.FedAdam(), 1.0, 0.5, 3)"
SECURE_WORKFLOW = (
    "workflow.DefaultWorkflow(workflow.SecAggPlusWorkflow(3, 2))(grid, legacy.LegacyContext(context, "
    "strategy=old.FedAvg(**settings)))"
)
NODE_DP = {"privacy": {"dp": {"unit": "node", "epsilon": 8, "clip": 0.5}}}


def run_with_flower(out, nodes, *expressions):
    command = [
        os.environ["FOGLEARN_PYTHON"],
        HERE / "strategy_reference.py",
        str(nodes),
        str(ROUNDS),
        out / "flower.json",
        *expressions,
    ]
    subprocess.run(
        command, check=True, env={**os.environ, "FLWR_TELEMETRY_ENABLED": "0"}, timeout=300, stdout=subprocess.DEVNULL
    )
    return json.loads((out / "flower.json").read_text())


@pytest.fixture(scope="module")
def on_eight_nodes(tmp_path_factory):
    return run_with_flower(tmp_path_factory.mktemp("flower"), NODES, *STRATEGIES)


@pytest.fixture(scope="module")
def on_three_nodes(tmp_path_factory):
    expressions = [
        "new.FedAdam()",
        "new.FedMedian()",
        "new.FedAvg(weighted_by_key='equal')",
        "old.FedYogi(**settings)",
        "old.FedAvg()",
    ]
    return {
        expression: found["weights"]
        for expression, found in run_with_flower(tmp_path_factory.mktemp("flower"), 3, *expressions).items()
    }


def start_statement(strategy):
    if strategy.startswith("old."):
        return f"workflow.DefaultWorkflow()(grid, legacy.LegacyContext(context, strategy={strategy}))"
    return f"{strategy}.start(grid, arrays)"


def job_of(main, client="app", project=PROJECT, arguments=None, run_config=None, **keys):
    arguments = {"run_config": {"main": main, **(run_config or {})}, **(arguments or {})}
    learner = {"flower": f"any_client:{client}", "project": str(project), "arguments": arguments}
    plain = {
        "name": "app",
        "method": {"name": "fedavg"},
        "nodes": {"count": 3},
        "train": {"rounds": ROUNDS},
        "evaluation": {"where": "none"},
    }
    return job_from({**plain, "learner": learner, **keys})


def preflight(job):
    """(problems, warnings) of one node."""
    with closing(LearnerBackend(job, {"trainer-0": 0}, 3, project=Path(job.learner.project))) as backend:
        return backend.preflight(), list(backend.warnings)


def assert_same(weights, expected):
    for index, array in enumerate(expected):
        np.testing.assert_allclose(weights[str(index)], array, atol=2e-5)


@pytest.mark.parametrize("expression", STRATEGIES)
def test_a_built_in_strategy_gives_flowers_weights(on_eight_nodes, expression):
    found = on_eight_nodes[expression]
    assert (found["custom"], found["ignored"], found["sampled"]) == (None, [], 1.0)
    reported = FlowerStrategy(**found["strategy"])
    strategy = FedAvg() if reported.name == "FedAvg" else getattr(flower, reported.name)(**validate_arguments(reported))
    weights, state = dict(zip("01", UPDATES["first_weights"](), strict=True)), {}
    for number in range(1, ROUNDS + 1):
        trained = (
            dict(zip("01", UPDATES["trained"](weights.values(), slot, number), strict=True)) for slot in range(NODES)
        )
        each = [Update(arrays, UPDATES["examples"](slot)) for slot, arrays in enumerate(trained)]
        weights = strategy.aggregate(weights, Updates(each, round=number), state)
    assert_same(weights, found["weights"])


@pytest.mark.parametrize(
    ("expression", "client", "keys"),
    [
        ("new.FedAdam()", "app", {}),
        ("new.FedAdam()", "app", {"method": {"name": "fog"}}),
        ("new.FedMedian()", "app", {}),
        ("old.FedYogi(**settings)", "legacy_app", {}),
    ],
)
def test_an_unchanged_app_runs_with_its_strategy(on_three_nodes, expression, client, keys):
    assert_same(run_local(job_of(start_statement(expression), client, **keys)).weights, on_three_nodes[expression])


def test_the_strategys_record_keys_and_weights_are_used(on_three_nodes):
    main = start_statement("new.FedAvg(weighted_by_key='equal', arrayrecord_key='model', configrecord_key='settings')")
    assert_same(
        run_local(job_of(main, run_config={"arrays": "model"})).weights,
        on_three_nodes["new.FedAvg(weighted_by_key='equal')"],
    )


@pytest.mark.parametrize(
    ("expression", "client"),
    [("new.FedProx(proximal_mu=0.25)", "app"), ("old.FedProx(proximal_mu=0.25, **settings)", "legacy_app")],
)
def test_a_fedprox_client_receives_proximal_mu(expression, client):
    assert run_local(job_of(start_statement(expression), client)).numbers["train_mu"] == 0.25


def test_a_client_without_examples_does_not_count(tmp_path):
    run = run_local(job_of(start_statement("new.FedAdam()"), run_config={"empty": 2}))
    assert_same(run.weights, run_with_flower(tmp_path, 2, "new.FedAdam()")["new.FedAdam()"]["weights"])
    assert run.numbers["train_mu"] == -1


def test_a_job_can_start_from_an_earlier_result(tmp_path, monkeypatch):
    foglearn.simulate(job_spec(job_of(start_statement("new.FedAvg()"))), name="earlier", local=True).result().save(
        tmp_path
    )
    earlier = [foglearn.load(tmp_path / "earlier.safetensors")[name] for name in "01"]
    monkeypatch.setenv("FOGLEARN_DATA", str(tmp_path))
    job = job_of(start_statement("new.FedMedian()"), train={"rounds": 1}, retrain={"model": "earlier:1"})
    foglearn.simulate(job_spec(job), local=True).result().save(tmp_path)
    updates = [UPDATES["trained"](earlier, slot, 1) for slot in range(3)]
    assert_same(
        foglearn.load(tmp_path / "app.safetensors"),
        [np.median(arrays, axis=0) for arrays in zip(*updates, strict=True)],
    )


def test_a_live_fleet_runs_the_strategy_and_records_it(tmp_path, on_three_nodes):
    from foglearn.result import fetch_result
    from foglearn.submission import submit

    with Fleet(tmp_path, 3) as fleet, fleet.client(60.0) as client:
        fleet.wait_for_nodes(client, 4)
        job = submit(client, job_spec(job_of(start_statement("new.FedAdam()")))).job
        fleet.until(client, job, lambda status: status["state"] == "finished", "finished", 300.0)
        fetch_result(client, job, tmp_path)
    assert_same(foglearn.load(tmp_path / "app.safetensors"), on_three_nodes["new.FedAdam()"])
    assert (
        json.loads((tmp_path / "app.json").read_text())["model"]["strategy"]
        == "FedAdam(beta_1=0.9, beta_2=0.99, eta=0.1, tau=0.001)"
    )


@pytest.mark.parametrize(
    ("main", "client", "named"),
    [
        (start_statement(CENTRAL_DP), "app", "DifferentialPrivacyServerSideFixedClipping, whose"),
        (
            start_statement("new.DifferentialPrivacyClientSideAdaptiveClipping(new.FedAvg(), 0.1, 20)"),
            "app",
            "ClientSideAdaptiveClipping",
        ),
        (start_statement(f"Wrapper({CENTRAL_DP})"), "app", "clip: 0.5"),
        (
            start_statement(
                "type('Mine', (new.DifferentialPrivacyServerSideFixedClipping,), {})(new.FedAvg(), 1.0, 1.0, 3)"
            ),
            "app",
            "Mine (a Diff",
        ),
        (
            start_statement("old.DifferentialPrivacyServerSideAdaptiveClipping(old.FedAvg(), 0.1, 20)"),
            "legacy_app",
            "ServerSideAdaptiveClipping",
        ),
        (start_statement("old.DPFedAvgFixed(old.FedAvg(), 3, 2.0)"), "legacy_app", "clip: 2"),
        (SECURE_WORKFLOW, "legacy_app", "SecAggPlusWorkflow"),
        (start_statement("new.FedAvg()"), "clipping_app", "fixedclipping_mod"),
        (start_statement("old.FedAvg(**settings)"), "masking_app", "secure_aggregation: true"),
    ],
)
def test_an_app_whose_privacy_would_be_lost_is_refused(main, client, named):
    (problem,), _ = preflight(job_of(main, client))
    assert problem.startswith("privacy: ") and named in problem


def test_a_server_fn_of_the_older_api_is_read(tmp_path, on_three_nodes):
    project = shutil.copytree(PROJECT, tmp_path / "app")
    with (project / "any_server.py").open("a") as file:
        file.write(
            "app = ServerApp(server_fn=lambda context: "
            "legacy.ServerAppComponents(strategy=eval(context.run_config['main'], names())))\n"
        )
    run = run_local(job_of("old.FedYogi(**settings)", "legacy_app", project))
    assert_same(run.weights, on_three_nodes["old.FedYogi(**settings)"])
    (problem,), _ = preflight(
        job_of(
            "old.DifferentialPrivacyServerSideFixedClipping(old.FedAvg(**settings), 1.0, 3.0, 3)", "legacy_app", project
        )
    )
    assert "DifferentialPrivacyServerSideFixedClipping" in problem and "clip: 3" in problem


def test_initial_weights_from_elsewhere_do_not_hide_a_privacy_wrapper():
    (problem,), _ = preflight(job_of(start_statement(CENTRAL_DP), arguments={"initial": "updates:first_weights"}))
    assert "DifferentialPrivacyServerSideFixedClipping" in problem


@pytest.mark.parametrize("main", ["grid.get_node_ids()", "import a_package_of_the_server"])
def test_the_source_of_a_server_that_cannot_be_run_is_scanned_for_privacy_wrappers(tmp_path, main):
    project = shutil.copytree(PROJECT, tmp_path / "app")
    job = job_of(main, project=project, arguments={"initial": "updates:first_weights"})
    problems, (warning,) = preflight(job)
    assert problems == [] and "ServerApp" in warning and "is ignored" in warning
    (project / "private.py").write_text(
        "from flwr.serverapp.strategy import DifferentialPrivacyServerSideFixedClipping as Noisy\n"
    )
    with (project / "any_server.py").open("a") as file:
        file.write("\n\ndef later():\n    from private import Noisy\n")
    (problem,), _ = preflight(job)
    assert problem.startswith("privacy: the Flower app uses DifferentialPrivacyServerSideFixedClipping")


def test_the_jobs_dp_replaces_flowers_dp_and_keeps_the_wrapped_strategy():
    main = start_statement("new.DifferentialPrivacyClientSideFixedClipping(new.FedAdagrad(eta=0.25), 1.0, 0.5, 3)")
    run = run_local(job_of(main, "clipping_app", train={"rounds": 1}, **NODE_DP))
    np.testing.assert_allclose(
        abs(run.weights["1"]), 0.25, atol=0.2
    )  # Adagrad's first step is eta long, unless the mean's is near 0
    assert run.backend.job.strategy.factory.endswith(":FedAdagrad")


def test_the_jobs_secure_aggregation_replaces_flowers(on_three_nodes):
    run = run_local(job_of(SECURE_WORKFLOW, "masking_app", privacy={"secure_aggregation": True}))
    assert_same(run.weights, on_three_nodes["old.FedAvg()"])


def test_a_strategys_overridden_start_does_not_run_on_the_node(tmp_path):
    problems, warnings = preflight(job_of(f"Tracking().start(grid, arrays, {str(tmp_path / 'ran')!r})"))
    assert problems == [] and not (tmp_path / "ran").exists()
    assert warnings == ["these parts of the Flower ServerApp are ignored: Tracking.start"]


@pytest.mark.parametrize(
    ("main", "named"),
    [
        (
            start_statement("Saving()"),
            ["aggregation in Saving.aggregate_train is ignored", 'import: "fog_learning.strategies.flower:FedAdam"'],
        ),
        (start_statement("new.QFedAvg(0.1)"), ["strategy QFedAvg is ignored"]),
        (
            (
                "new.FedAvg(fraction_train=0.5, min_train_nodes=1, train_metrics_aggr_fn=max).start(grid, "
                "arrays, evaluate_fn=print)"
            ),
            ["fraction_train", "participation: {fraction: 0.333}", "train_metrics_aggr_fn", "evaluate_fn"],
        ),
    ],
)
def test_ignored_parts_of_a_server_app_are_named_in_one_warning(main, named):
    problems, (warning,) = preflight(job_of(main))
    assert problems == [] and [text for text in named if text not in warning] == []


def test_the_example_gets_no_warning():
    assert preflight(load_job(HERE.parents[1] / "examples" / "flower" / "job.yaml")) == ([], [])


def test_declarations_need_a_module_of_the_project():
    (problem,), _ = preflight(job_of(start_statement("new.FedAvg()"), arguments={"classes": ["a", "b"]}))
    assert "learner.arguments.classes: it describes the served model" in problem
    (problem,), _ = preflight(
        job_of(start_statement("new.FedAvg()"), arguments={"module": "os:getcwd", "example_input": [1, 4]})
    )
    assert "learner.arguments.module" in problem and "a module in the project folder" in problem


def test_a_flower_older_than_the_minimum_version_is_reported(tmp_path):
    (tmp_path / "flwr.py").write_text("__version__ = '1.20.0'\n")
    (tmp_path / "client.py").write_text("from flwr.app import Message\n")
    job = job_from(
        {"name": "old", "method": {"name": "fedavg"}, "learner": {"flower": "client:app", "project": str(tmp_path)}}
    )
    (problem,), _ = preflight(job)
    assert "needs Flower 1.21 or later" in problem and "has 1.20.0" in problem
