"""A Learner in its own process: what it is given, and what becomes of its mistakes."""

from __future__ import annotations

import textwrap

import numpy as np
import psutil
import pytest

from fog_common.errors import OpError
from fog_common.system import child_process
from fog_common.wire.data.inputs import Inputs
from fog_learning.core.arrays import Arrays
from fog_learning.training.backends import learner
from fog_learning.training.backends.learner import LearnerBackend
from fog_learning.training.process.parent import MAX_LINES_PER_CALL
from fog_learning.validation.job_reader import job_from
from support.learner_jobs import PROJECT, faulty_spec, learner_spec, line_of


def opened(spec, slots=(0,), **options) -> LearnerBackend:
    options = {"project": PROJECT, "roles": {"trainer"}, **options}
    return LearnerBackend(job_from(spec), {f"trainer-{slot}": slot for slot in slots}, 2, **options)


def trained(backend, number=1, slot=0, **inputs):
    return backend.run(
        "train", f"trainer-{slot}", {"weights": backend.initial_arrays(), **inputs}, {"round": number, "slot": slot}
    )


def written(folder, body, slots=(0,), **options) -> LearnerBackend:
    """The backend of a subclass of Linear with this body."""
    (folder / "linear.py").write_text((PROJECT / "linear.py").read_text())
    head = "import os, random, sys\nimport numpy as np\nfrom linear import Linear\nclass Mine(Linear):\n"
    (folder / "mine.py").write_text(head + textwrap.indent(textwrap.dedent(body), "    "))
    return opened(learner_spec("mine:Mine", {"config": {"mode": "fast"}}), slots, project=folder, **options)


@pytest.mark.parametrize(
    ("how", "words"),
    [
        ("imports", ["package a_package_that_nobody_has is not installed", line_of("import a_package")]),
        ("reads", ["data set photos not found", "`datasets:`", line_of("context.data")]),
        ("miscounts", ["num_examples returned -1"]),
        ("raises", ["train raised ValueError: cannot reshape", line_of("reshape(3)"), "np.zeros(2).reshape(3)"]),
        ("exits", ["train called exit(3)", line_of("sys.exit")]),
        ("dies", ["exited with code 7 in train", "its last output: going down"]),
        ("crashes", ["signal 11", line_of("string_at")]),
        ("renames", ["'v' is not a tensor of the model", "keep the names"]),
        ("reshapes", ["'w' is float32 (5,), the model has float32 (40,)"]),
        ("widens", ["'w' is float64 (40,), the model has float32 (40,)"]),
        ("diverges", ["'w' holds NaN", "diverged"]),
        ("nan", ["train returned", "nan", "loss"]),
        ("text", ["train returned", "low", "loss"]),
        ("forgets", ["train returned a dict; return (weights, metrics)"]),
        ("pickles", ["object as 'optimiser' in round.state"]),
    ],
)
def test_the_preflight_names_a_mistake_and_its_line(how, words):
    (problem,) = opened(faulty_spec(how)).preflight()
    assert [word for word in words if word not in problem] == [], problem


@pytest.mark.parametrize(("how", "line"), [("hangs", line_of("sum(range")), ("prints", "faulty.py:")])
def test_a_call_that_never_returns_is_ended_and_the_next_one_works(how, line, capfd):
    backend = opened(faulty_spec(how, since=2))
    before = set(psutil.Process().children())
    assert backend.preflight() == []
    processes = set(psutil.Process().children()) - before
    first = trained(backend)[0]["weights"]
    backend._process._timeout_s, limit = (
        0.3,
        backend._process._timeout_s,
    )  # only now, since a busy machine may start slowly
    with pytest.raises(OpError, match=rf"train did not return within 0.3 s \({line}.*raise learner.timeout_s"):
        trained(backend, 2)
    backend._process._timeout_s = limit
    assert processes and not any(process.is_running() for process in processes)
    assert len(capfd.readouterr().err.splitlines()) <= MAX_LINES_PER_CALL + 1
    assert trained(backend)[0]["weights"].encode() == first.encode()


def test_a_long_dry_run_is_interrupted_and_leaves_no_trace(tmp_path, monkeypatch):
    monkeypatch.setattr(learner, "DRY_RUN_TIMEOUT_S", 0.2)
    body = """
    spoilt = False
    def train(self, weights, round):
        while round.trial:
            try:
                self.spoilt = bool(round)  # Python 3.10 sees no signal in this loop without a call
            except Exception:
                pass
        return weights, {"spoilt": self.spoilt}
    """
    backend = written(tmp_path, body)
    assert backend.preflight() == []
    assert backend.examples.costs.round_s >= 0.2 and backend.examples.costs.memory_bytes > 10_000_000
    assert trained(backend)[1]["train_spoilt"] == 0


def test_a_round_depends_on_slot_number_and_state_alone(tmp_path):
    body = """
    def train(self, weights, round):
        assert list(weights) == ["w", "bias", "seen"] and (round.total, round.config) == (3, {"mode": "fast"})
        weights["w"][:2] = random.random(), np.random.rand()
        round.state["calls"] = round.state.get("calls", 0) + 1
        return weights, {"torch": "torch" in sys.modules, "slots": self.context.slots}
    """
    backend, spent = written(tmp_path, body, slots=(0, 1)), child_process.children_time()
    assert backend.preflight() == [] and backend.examples.rows == {0: 200, 1: 250}
    outputs, numbers = trained(backend)
    assert numbers == {"train_torch": 0, "train_slots": 2, "examples": 200}
    backend.close()
    shuffled = Arrays.decode(Arrays(dict(reversed(backend.initial_arrays().items()))).encode())
    again, _ = trained(backend, weights=shuffled, own=Arrays.decode(outputs["own"].encode()))
    assert again["weights"].encode() == outputs["weights"].encode() and again["own"]["calls"] == 2
    draws = [trained(backend, number, slot)[0]["weights"]["w"][:2] for number, slot in ((1, 0), (2, 0), (1, 1))]
    assert len(set(np.concatenate(draws))) == 6
    assert child_process.children_time() > spent


def test_data_is_found_by_slot_from_another_working_folder(tmp_path, monkeypatch):
    for part in ("slot-0", "slot-1/a", "slot-1/b"):
        (tmp_path / "data" / "photos" / part).mkdir(parents=True)
    (tmp_path / "code").mkdir()
    monkeypatch.chdir(tmp_path)
    body = "def num_examples(self): return 1 + len(os.listdir(self.context.data('photos')))"
    backend = written(tmp_path / "code", body, slots=(0, 1), env={"FOGLEARN_DATA": "data"})
    assert backend.preflight() == [] and backend.examples.rows == {0: 1, 1: 3}


def test_an_installed_learner_runs_only_if_it_is_allowed(monkeypatch):
    monkeypatch.setenv("PYTHONPATH", str(PROJECT))
    (problem,) = opened(learner_spec(), project=None).preflight()
    assert "`allow_models: [linear]`" in problem
    assert opened(learner_spec(), project=None, allow_models=["linear"]).preflight() == []


def test_a_missing_interpreter_is_named():
    (problem,) = opened(learner_spec(), env={"FOGLEARN_PYTHON": "/no/python"}).preflight()
    assert "/no/python cannot be started" in problem and "$FOGLEARN_PYTHON" in problem


def test_a_metric_that_the_job_names_must_be_returned():
    (problem,) = opened(learner_spec(learner={"metrics": {"f1": "max"}}, evaluation={"where": "federated"})).preflight()
    assert "the job names f1, but evaluate returns mae" in problem


def test_a_server_without_the_code_checks_initial_weights_and_averages():
    spec = learner_spec(evaluation={"where": "federated"})
    trainer, server = opened(spec), opened(spec, slots=(), project=None, roles={"server"})
    assert trainer.preflight() == server.preflight() == [] and server.examples is None
    server.assign({}, 2, Inputs((), shared=trainer.examples.shared))
    first = trainer.initial_arrays()
    assert server.run("init", "server", {"first": first}, {})[0]["weights"].encode() == first.encode()
    for wrong, words in (
        (np.zeros(3, np.float32), "other names, shapes"),
        (np.full(40, np.inf, np.float32), "NaN or infinity"),
    ):
        with pytest.raises(OpError, match=words):
            server.run("init", "server", {"first": Arrays({**first, "w": wrong})}, {})
    update = trained(trainer)[0]["weights"]
    total = server.run("accumulate", "server", {"add": update, "like": first}, {"n": 200})[0]["sum"]
    mean = server.run("mean", "server", {"sum": total}, {})[0]["weights"]
    assert all(mean[name].dtype == array.dtype and np.allclose(mean[name], array) for name, array in update.items())
    assert server.untrained_tensors == {"seen"}
    server = opened({**spec, "compression": {"up": "auto", "sparse": False}}, slots=(), project=None, roles={"server"})
    server.assign({}, 2, Inputs((), shared=trainer.examples.shared))
    assert [name in server.untrained_tensors for name in ("seen", "bn.running_var", "w")] == [True, True, False]


def test_a_server_that_evaluates_without_data_suggests_federated_evaluation():
    job = job_from(faulty_spec("reads"))
    (problem,) = LearnerBackend(job, {}, 2, project=PROJECT, roles={"server"}).preflight()
    assert "evaluation.where: federated" in problem
