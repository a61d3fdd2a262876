"""No sum that a recording head can open holds a metric of fewer than 3 members."""

from random import Random

import msgspec
import numpy as np
import pytest

from fog_common.runtime.machine import Delivered
from fog_common.wire.data.inputs import ExampleSummary
from fog_lab.papers.attacks.secure_sum import HEAD, SecureSum
from fog_learning.core.arrays import Arrays
from fog_learning.protocols.secure.channel import AttemptAbandoned, SecureServerChannel, SumUnmasked
from fog_learning.protocols.secure.messages import (
    KeyRequest,
    MaskedUpdate,
    MaskRequest,
    ShareRequest,
    SummedMetrics,
    UnmaskRequest,
)
from fog_learning.validation.job_reader import job_from
from fog_testkit.campaigns.oracles.privacy import PrivacyOracle

JOB = job_from(
    {"name": "j", "method": {"name": "fedavg"}, "model": {"name": "mlp"}, "privacy": {"secure_aggregation": True}}
)
EVALUATION = {"examples": 4.0, "accuracy": 0.5}
COUNTS = {"count/confusion/0/0": 2.0, "count/confusion/1/0": 2.0}


def summing(nodes, metrics, examples=None):
    weights = Arrays({"w": np.zeros(4, np.float32)})
    return SecureSum(weights, [(weights, (examples or {}).get(slot, 100)) for slot in range(nodes)], metrics)


def evaluating(slots, evaluation=EVALUATION):
    return {slot: SummedMetrics({}, evaluation) for slot in slots}


def leaving(steps):
    """steps: slot -> the kind of message in place of which it leaves."""
    return lambda sender, send: (
        None if type(send.message) is steps.get(int(send.to if sender == HEAD else sender)) else send
    )


def watched(run):
    """Return the campaign's oracle, which now sees all that the members send."""
    oracle, run_op = PrivacyOracle(JOB, {}, len(run.members)), run.run_op
    run.run_op = lambda op, *others: oracle.run(op, *others) if op == "answer_head" else run_op(op, *others)
    return oracle


@pytest.mark.parametrize("step", [KeyRequest, ShareRequest, MaskRequest, MaskedUpdate])
@pytest.mark.parametrize(("evaluators", "opened"), [(3, {}), (4, {}), (5, {"examples": 12.0, "accuracy": 0.5})])
def test_a_metric_needs_three_contributors_after_the_drop_outs(step, evaluators, opened):
    run = summing(10, evaluating(range(evaluators)))
    oracle = watched(run)
    outcome = run.run(leaving({0: step, 1: step}))
    assert outcome.metrics.evaluation == opened and len(outcome.members) == 8
    assert not oracle.violations
    assert outcome.weights is not None and run.head.attempt[-1] == (
        2 if step in (MaskRequest, MaskedUpdate) and not opened else 1
    )


def test_the_oracle_reports_a_head_that_only_counts_before_the_updates(monkeypatch):
    monkeypatch.setattr(SecureServerChannel, "_hides_metrics", lambda self: True)
    run = summing(10, evaluating(range(3)))
    oracle = watched(run)
    run.run(leaving({0: MaskRequest, 1: MaskRequest}))
    assert "round 1: a sum with e:accuracy of 1 node(s) can be opened" in oracle.violations


@pytest.mark.parametrize(("evaluators", "examples"), [((0, 1, 2), None), ((0, 2, 4, 6, 8, 10), 24)])
def test_each_masking_group_needs_three_contributors_and_they_are_spread_evenly(evaluators, examples):
    assert summing(33, evaluating(evaluators)).run().metrics.evaluation.get("examples") == examples


@pytest.mark.parametrize(
    ("others", "examples"),
    [
        (SummedMetrics({"loss": float("nan")}, {"examples": 4.0, "accuracy": float("inf")}), 100),
        (SummedMetrics({"loss": 1.0}, {"examples": 0.0, "accuracy": 0.0}), 0),
        (SummedMetrics({}, {"examples": 0.5, "accuracy": 1.0}), 100),
    ],
    ids=["not finite", "no rows", "half a row"],
)
def test_a_member_that_adds_nothing_to_a_metric_does_not_count_for_it(others, examples):
    metrics = {0: SummedMetrics({"loss": 0.7}, EVALUATION), 1: others, 2: others}
    opened = summing(3, metrics, {1: examples, 2: examples}).run().metrics
    assert opened.training == {} and "accuracy" not in opened.evaluation


def test_class_counts_stay_hidden_if_the_accuracy_of_a_node_without_them_would_follow():
    metrics = evaluating(range(3), EVALUATION | COUNTS) | evaluating([3])
    assert summing(4, metrics).run().metrics.evaluation == {"examples": 16.0, "accuracy": 0.5}


@pytest.mark.parametrize(
    ("holders", "gone", "is_opened"), [(2, {}, False), (3, {}, True), (3, {0: MaskedUpdate}, False)]
)
def test_class_counts_stay_hidden_if_a_class_is_known_to_be_on_too_few_nodes(holders, gone, is_opened):
    run = summing(5, evaluating(range(5), EVALUATION | COUNTS))
    run.backend.examples = ExampleSummary(
        (1,), class_counts={slot: (50, 50 if slot < holders else 0) for slot in range(5)}
    )
    evaluation = run.run(leaving(gone)).metrics.evaluation
    assert evaluation["accuracy"] == 0.5 and (COUNTS.keys() <= evaluation.keys()) == is_opened


def test_a_member_that_has_lost_a_metric_since_its_offer_sends_no_update():
    run = summing(4, evaluating(range(3)))

    def crash(sender, send):
        if isinstance(send.message, MaskRequest) and send.to == "0":
            run.members["0"].update = msgspec.structs.replace(run.members["0"].update, metrics=SummedMetrics())
        return send

    outcome = run.run(crash)
    assert outcome.members == ("1", "2", "3") and outcome.metrics.evaluation == {}


def test_a_head_that_resumes_the_state_of_an_older_version_counts_anew():
    run = summing(3, evaluating(range(3)))

    def forget_offers(sender, send):
        if isinstance(send.message, MaskedUpdate) and send.message.attempt[-1] == 1:
            run.head.members[sender].offer = None
        return send

    assert run.run(forget_offers).metrics.evaluation["examples"] == 12
    assert {send.message.attempt[-1] for _, send in run.sent if isinstance(send.message, UnmaskRequest)} == {2}


def test_a_late_update_of_the_abandoned_attempt_is_ignored():
    run = summing(4, evaluating(range(3)))
    run.run(leaving({0: MaskedUpdate}))
    assert run.deliver(HEAD, Delivered("0", MaskedUpdate((1, 1, 1, 1), run.store(Arrays())))) == []


def test_noisy_counts_keep_their_sign_and_their_fraction():
    noisy = {"examples": 4.0, "count/hits": -1.25, "noisy/accuracy": -0.125}
    assert summing(3, evaluating(range(3), noisy)).run().metrics.evaluation == {
        "examples": 12.0,
        "count/hits": -3.75,
        "noisy/accuracy": -0.125,
    }


def test_no_mix_of_metrics_and_drop_outs_opens_a_rare_metric():
    restarts = 0
    for seed in range(25):
        rng = Random(seed)
        metrics = {
            slot: SummedMetrics(
                {name: 1.0 for name in ("loss", "train_a") if rng.random() < 0.5}, rng.choice([{}, EVALUATION])
            )
            for slot in range(7)
        }
        run = summing(7, metrics)
        oracle = watched(run)
        outcome = run.run(
            leaving({slot: rng.choice([ShareRequest, MaskRequest, MaskedUpdate]) for slot in rng.sample(range(7), 2)})
        )
        assert isinstance(outcome, SumUnmasked | AttemptAbandoned) and not oracle.violations
        restarts += run.head.attempt[-1] > 1
    assert restarts
