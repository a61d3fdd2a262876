"""What is odd on one node stops no job, and the command that trains says so."""

import pytest
import yaml

import foglearn
from fog_agent.worker import hosting
from fog_common.disclosure import public
from fog_common.errors import ConfigError
from fog_coordinator.state.jobs.job_warnings import MAX_PER_NODE
from fog_learning.validation.job_reader import job_from
from fog_sim.costs import torch_backend
from fog_sim.links import PRESETS
from fog_sim.local import run_local
from fog_sim.world import Simulation
from support.cli import data_of, run
from support.few import tiered_cases
from support.learner_jobs import learner_spec

FEDERATED = {"evaluation": {"where": "federated"}}
TREE = {"topology": {"layers": [{"size": 2}]}}
SECURE = {"privacy": {"secure_aggregation": True}}
QUANTISED = {"compression": {"up": {"quantize": 8}}}


def uneven(how, slots=(1,), metrics=None, **job):
    section = {"arguments": {"how": how, "slots": list(slots)}, "metrics": metrics or {"mae": "min"}}
    return learner_spec("uneven:Uneven", section, **FEDERATED | job)


def simulated(spec, nodes=4):
    world = Simulation(nodes, PRESETS["lan"], torch_backend)
    return world.run(world.submit(spec), 3600.0)


@pytest.mark.parametrize(
    "keys",
    tiered_cases(
        [
            QUANTISED,
            {"method": {"name": "fog", "mode": "vertical"}, **TREE},
            {"method": {"name": "gossip"}},
            SECURE,
            {"aggregation": "median"},
            {"participation": {"count": 3, "by": "importance"}},
            {"method": {"name": "fog", "mode": "d2d"}, **TREE},
        ],
        1,
        3,
    ),
    ids=str,
)
def test_the_others_train_without_a_node_that_has_no_examples(keys):
    status = simulated(uneven("empty", train={"rounds": 12}, **keys), nodes=5)
    assert (status["state"], status["problems"]) == ("finished", []), status["line"]
    assert status["warnings"] == ["node-2: num_examples is 0, so the job trains without this node"]
    assert status["history"][-1]["mae"] < 0.3  # the first weights have about 3


@pytest.mark.parametrize(
    ("spec", "message"),
    [
        (uneven("empty", range(4)), "num_examples is 0 on every node"),
        (
            uneven("empty", rounds={"mode": "async", "buffer": 2}),
            "node-2: num_examples is 0, and `rounds: async` needs",
        ),
        (uneven("unreadable"), "node-2: uneven:Uneven raised ValueError"),
        (uneven("unreadable", [0]), "node-1: uneven:Uneven raised ValueError"),
    ],
)
def test_a_refusal_names_only_the_nodes_that_it_concerns(spec, message):
    (problem,) = simulated(spec)["problems"]
    assert problem.startswith(message)


@pytest.mark.parametrize(
    "keys",
    [{}, SECURE, {"method": {"name": "fog", "mode": "vertical"}, **TREE}, {"method": {"name": "gossip"}}],
    ids=str,
)
def test_a_metric_that_is_undefined_on_one_node_is_the_mean_of_the_others(keys):
    status = simulated(uneven("undefined", [0], {"val/auc": "max"}, **keys))
    assert (status["state"], status["problems"]) == ("finished", []), status["line"]
    assert [status["history"][-1][name] for name in ("val_auc", "train_grad_norm")] == pytest.approx(
        [0.75, 2.0], abs=1e-3
    )
    assert sorted(text.split(": ")[:2] for text in status["warnings"]) == [
        ["node-1", "train_grad_norm"],
        ["node-1", "val_auc"],
    ]


@pytest.mark.parametrize("options", [[], ["--local"], ["--seeds", "2"]], ids=str)
def test_sim_says_once_that_the_last_round_changed_no_weight(tmp_path, capsys, options):
    (file := tmp_path / "job.yaml").write_text(yaml.safe_dump(uneven("idle", [0, 1])))
    _, out, error = run(capsys, "sim", str(file), "--nodes", "3", "--json", *options)
    assert error.count("a round of training changed no weight") == 1
    (warning,) = (data := data_of(out)).get("runs", [data])[0]["warnings"]
    assert warning.startswith("node-1, node-2: ")


def test_the_python_api_also_emits_a_nodes_warning():
    with pytest.warns(UserWarning, match="node-2: num_examples is 0"):
        ended = foglearn.simulate(uneven("empty"), 2, local=True)
    assert ended.result().warnings == ended.status.warnings != ()


def test_a_private_job_shows_only_the_warnings_that_are_public(monkeypatch):
    monkeypatch.setattr(hosting, "warnings_of", lambda *_: ["a row is odd", public("the code is odd")])
    private = {"privacy": {"dp": {"epsilon": 50, "clip": 1.0, "unit": "node"}}, "evaluation": {"where": "none"}}
    status = simulated(
        {"name": "own", "method": {"name": "fedavg"}, "model": {"name": "mlp"}, "train": {"rounds": 1}, **private}
    )
    assert [text.partition(": ")[2] for text in status["warnings"]] == ["the code is odd"]


def test_one_node_cannot_crowd_out_the_warnings_of_others(monkeypatch):
    def warnings_of(backend, setup, job):
        return [f"\x1b[2J{message * 5000}" for message in "abcdefghijkl"] if setup.node == "node-1" else ["a real one"]

    monkeypatch.setattr(hosting, "warnings_of", warnings_of)
    warnings = simulated(uneven(""))["warnings"]
    assert len(warnings) == MAX_PER_NODE + 1
    assert all(text.isprintable() and len(text) < 1100 for text in warnings)


def test_a_model_that_grows_is_refused_as_impossible_to_federate():
    with pytest.raises(ConfigError, match=r"random forests.*cannot be federated"):
        run_local(job_from(uneven("grows", [0])), 2)


SCRIPT = """
import numpy as np
import foglearn
from parts import data
{more}

class Script(foglearn.Learner):
    def __init__(self, context, names="ab"):
        data.target = 10.0 * context.slot
        self.classes = list(names if context.slot == 2 else "ab")

    num_examples = lambda self: 1
    initial_weights = lambda self: {{"w": np.zeros(len(self.classes))}}

    def train(self, weights, round):
        from parts.data import target

        return {{"w": weights["w"] + target + 1}}, {{}}
"""


def script(folder, more="", **arguments):
    (folder / "parts").mkdir()
    (folder / "parts/data.py").write_text("target = None")
    (folder / "script.py").write_text(SCRIPT.format(more=more))
    return learner_spec(
        "script:Script",
        {"project": str(folder), "arguments": arguments},
        train={"rounds": 1},
        evaluation={"where": "none"},
    )


def test_each_simulated_node_has_its_own_globals(tmp_path):
    assert run_local(job_from(script(tmp_path)), 4).weights["w"].tolist() == [16, 16]


@pytest.mark.parametrize(
    "draw", ["np.random.rand()", pytest.param("__import__('torch').rand(1).item()", marks=pytest.mark.slow)]
)
def test_the_copies_of_a_module_draw_the_same_numbers(tmp_path, draw):
    run_local(job_from(script(tmp_path, f"print({draw}, file=open('draws', 'a'), flush=True)")), 3)
    first, *others = (tmp_path / "draws").read_text().split()
    assert others == [first, first]


def test_a_project_that_cannot_be_imported_twice_runs_with_a_warning(tmp_path):
    status = simulated(script(tmp_path, "assert not hasattr(np, 'registered'); np.registered = True"))
    assert status["state"] == "finished"
    assert ["cannot be imported twice" in text for text in status["warnings"]] == [True]


def test_a_node_with_other_classes_is_named(tmp_path):
    (warning,) = simulated(script(tmp_path, names="Ba"))["warnings"]
    assert warning.startswith("node-3: the Learner's `classes`")


def test_a_simulated_node_with_other_shapes_is_refused_in_the_preflight(tmp_path):
    (problem,) = simulated(script(tmp_path, names="abc"))["problems"]
    assert problem.startswith("node-3: the nodes' Learners share different arrays: 'w' is (3,) here, and (2,)")
