"""The section `learner` in a job file."""

from __future__ import annotations

import pytest

from fog_common.errors import ConfigError
from fog_learning.job.sections import job_spec
from fog_learning.validation.job_reader import job_from, load_job
from support.learner_jobs import learner_spec


@pytest.mark.parametrize(
    ("keys", "words"),
    [
        ({"model": {"name": "mlp"}}, "model: the Learner builds its own model"),
        ({"loss": "mse"}, "loss: the Learner computes"),
        ({"data": {"name": "mnist"}}, r"data: .*context.data\(NAME\)"),
        ({"train": {"lr": 0.5}}, "train.lr: this key belongs to the built-in training loop.*learner.arguments"),
        ({"train": {"local_epochs": 2}}, "train.local_epochs: this key belongs"),
        ({"method": {"name": "fedavg", "prox_mu": 0.1}}, "method.prox_mu: this key belongs"),
        ({"method": {"name": "fedavg", "layers": ["head"]}}, "method.layers: this key belongs"),
        ({"method": {"name": "fog", "deep": ["a"]}}, "method.deep: this key belongs"),
        ({"method": {"name": "gossip", "tracking": True}}, "method.tracking: this key belongs"),
        ({"method": {"name": "ditto"}}, "learner: method ditto adds a pull .* a Learner does not show its gradients"),
        ({"evaluation": {"where": "federated", "holdout": 0.5}}, "evaluation.holdout: the Learner evaluates"),
        ({"adaptation": {"steps": [1]}}, "adaptation: it belongs"),
        ({"learner": {"flower": "app:app"}}, "exactly one of"),
        ({"learner": {"import": "train.py"}}, "learner.import.*module:Name"),
    ],
)
def test_keys_of_the_built_in_loop_are_refused_with_a_learner(keys, words):
    with pytest.raises(ConfigError, match=words):
        job_from(learner_spec(**keys))


def test_a_job_needs_a_model_or_a_learner():
    with pytest.raises(ConfigError, match=r"'model' is missing.*`learner`"):
        job_from({"name": "a", "method": {"name": "fedavg"}})


def test_only_a_job_with_a_learner_has_the_section_in_its_spec():
    job = job_from(learner_spec())
    assert job_from(job_spec(job)) == job
    assert "learner" not in job_spec(job_from({"name": "a", "method": {"name": "fedavg"}, "model": {"name": "mlp"}}))


@pytest.mark.parametrize(
    ("file", "key", "project"),
    [("mine.py", "", "."), ("mine/a.py", "", "."), ("src/mine.py", ", project: src", "src"), ("b.py", "", "")],
)
def test_the_project_is_the_job_files_folder_if_the_module_is_there(tmp_path, file, key, project):
    (tmp_path / file).parent.mkdir(exist_ok=True)
    (tmp_path / file).touch()
    (tmp_path / "job.yaml").write_text(f"name: a\nmethod: {{name: fedavg}}\nlearner: {{import: 'mine:Mine'{key}}}\n")
    assert load_job(tmp_path / "job.yaml").learner.project == (project and str((tmp_path / project).resolve()))


def test_a_module_that_is_named_by_its_file_is_refused(tmp_path):
    (tmp_path / "mine.py").touch()
    (tmp_path / "job.yaml").write_text("name: a\nmethod: {name: fedavg}\nlearner: {import: 'mine.py:Mine'}\n")
    with pytest.raises(ConfigError, match=r"job.yaml:3: learner: name the module without .py, as in 'mine:Mine'"):
        load_job(tmp_path / "job.yaml")


def test_a_project_that_is_no_folder_is_refused_with_its_line(tmp_path):
    (tmp_path / "job.yaml").write_text(
        "name: a\nmethod: {name: fedavg}\nlearner:\n  import: 'mine:Mine'\n  project: nowhere\n"
    )
    with pytest.raises(ConfigError, match=r"job.yaml:5: learner.project: .*nowhere is not a folder"):
        load_job(tmp_path / "job.yaml")
