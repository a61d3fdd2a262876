"""`retrain.model` starts every kind of job from an earlier version."""

import pytest

import foglearn
from fog_common.errors import ConfigError
from fog_learning.features.retraining import captured_rows_conflict
from fog_learning.validation.job_reader import job_from
from support.learner_jobs import learner_spec
from support.paths import ROOT

DIGITS = {"name": "own", "method": {"name": "fedavg"}, "model": {"name": "mlp"}, "train": {"rounds": 3}}
MOVES = {"method": {"name": "centralized"}, "privacy": {"share_samples": True}}
AGAIN = {"retrain.model": "own:1", "train.rounds": 1}


@pytest.fixture
def earlier(tmp_path, monkeypatch):
    """Trains a job, and leaves its result where a simulation looks for `own:1`."""
    monkeypatch.setenv("FOGLEARN_DATA", str(tmp_path))

    def train(job, **options):
        run = foglearn.simulate(job, 2, name="own", local=True, **options)
        run.result().save(tmp_path)
        return run

    return train


@pytest.mark.parametrize(
    ("job", "changes"),
    [
        (learner_spec(), {}),
        (DIGITS, {}),
        (DIGITS, MOVES),
        (DIGITS, {"method": {"name": "ditto"}, "evaluation.where": "federated"}),
        (ROOT / "examples/regression.yaml", {}),
    ],
    ids=["learner", "classifier", "centralized", "ditto", "regression"],
)
def test_a_job_goes_on_where_the_earlier_one_ended(earlier, job, changes):
    losses = [each["loss"] for each in earlier(job, changes=changes | {"train.rounds": 3}).history]
    assert foglearn.simulate(job, 2, changes=changes | AGAIN, local=True).history[0]["loss"] < losses[1] < losses[0]


def test_another_frozen_base_than_the_versions_is_reported(earlier):
    earlier(job := learner_spec(learner={"arguments": {"base": "one"}}))
    assert foglearn.simulate(job, 2, changes=AGAIN, local=True).status.warnings == ()
    with pytest.warns(UserWarning, match="frozen base is not the one"):
        foglearn.simulate(job, 2, changes=AGAIN | {"learner.arguments.base": "two"}, local=True)


def test_a_missing_version_is_named(earlier):
    with pytest.raises(ConfigError, match=r"own:1 means \$FOGLEARN_DATA/own\.safetensors"):
        foglearn.simulate(learner_spec(), changes=AGAIN)


def test_an_earlier_result_that_the_learner_never_opens_is_refused(earlier):
    earlier(learner_spec())
    with pytest.raises(ConfigError, match=r"has not opened own.*`retrain: \{model: own"):
        foglearn.simulate(learner_spec(learner={"weights": "own:1"}), 2, local=True)
    opens = learner_spec("uneven:Uneven", {"weights": "own:1", "arguments": {"how": "opens"}})
    assert foglearn.simulate(opens, 2, local=True).status.warnings == ()


def test_other_weights_that_the_learner_never_opens_are_reported(earlier):
    earlier(learner_spec(learner={"arguments": {"width": 7}}))
    with pytest.warns(UserWarning, match="has not opened own"):
        foglearn.simulate(learner_spec(learner={"weights": "own:1"}), 2, local=True)


@pytest.mark.parametrize(
    ("keys", "key"), [(MOVES, "method.name"), ({"privacy": {"share_samples": True}}, "privacy.share_samples")]
)
def test_a_job_that_may_move_rows_cannot_retrain_on_captured_rows(keys, key):
    job = job_from(DIGITS | keys | {"retrain": {"model": "own:1"}})
    assert captured_rows_conflict(job)[0] == key
    with pytest.raises(ConfigError, match="does not go with retraining on captured examples"):
        job_from(DIGITS | keys | {"retrain": {"model": "own:1", "old_rows": 0}})
