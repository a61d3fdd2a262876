"""One secure sum: its result with drop-outs, and what members and head refuse."""

from itertools import combinations
from random import Random

import numpy as np
import pytest
from msgspec.structs import replace

from fog_agent.worker.checkpoint_store import LogFolder
from fog_common.runtime.checkpoints.task_log import MemoryLog
from fog_common.runtime.machine import Delivered
from fog_lab.papers.attacks.secure_sum import HEAD, SecureSum
from fog_learning.core.arrays import Arrays
from fog_learning.core.evaluation.evaluation_sums import pool_partial_results, regression_partial_result
from fog_learning.protocols.secure.channel import CLIPPED_COUNT_METRIC, RETRY_S, AggregationFailed, AttemptAbandoned
from fog_learning.protocols.secure.messages import (
    Declined,
    KeyOffer,
    KeyRequest,
    MaskedUpdate,
    MaskRequest,
    RevealedShares,
    ShareRequest,
    SummedMetrics,
    UnmaskRequest,
)
from fog_learning.protocols.secure.ops import member, shamir
from fog_learning.validation.job_reader import job_from
from fog_sim.identities import SimKeys
from fog_testkit.campaigns.oracles.privacy import PrivacyOracle


def summing(nodes, size=50, **options):
    rng = np.random.default_rng(nodes)
    like, *models = (Arrays({"w": rng.normal(0, 0.5, size).astype(np.float32)}) for _ in range(nodes + 1))
    updates = list(zip(models, rng.integers(100, 1000, nodes).tolist(), strict=True))
    return SecureSum(like, updates, **options), updates


def without(count, kind):
    """The first members leave in place of a message of this kind."""
    return lambda sender, send: (
        None if isinstance(send.message, kind) and int(send.to if sender == HEAD else sender) < count else send
    )


def changing(kind, change):
    return lambda sender, send: replace(send, message=change(send.message)) if isinstance(send.message, kind) else send


def last(run, kind, task="0"):
    return next(
        send.message
        for sender, send in reversed(run.sent)
        if isinstance(send.message, kind) and task in (sender, send.to)
    )


def ask(run, request, task="0"):
    (send,) = run.deliver(task, Delivered(HEAD, request))
    return send.message


@pytest.mark.parametrize(
    ("nodes", "gone", "at", "size"),
    [
        (3, 0, KeyRequest, 140_000),
        *((10, 3, at, 50) for at in (KeyRequest, ShareRequest, MaskedUpdate, UnmaskRequest)),
        (32, 10, MaskRequest, 5000),
        (35, 8, MaskRequest, 50),
    ],
)
def test_the_sum_is_that_of_fedavg(nodes, gone, at, size):
    run, updates = summing(nodes, size)
    run.secrets["2"] = replace(run.secrets["2"], has_aes_instructions=nodes != 3)
    unmasked = run.run(without(gone, at))
    counted = updates if at is UnmaskRequest else updates[gone:]
    mean = np.average([model["w"] for model, _ in counted], axis=0, weights=[n for _, n in counted])
    assert len(unmasked.members) == len(counted)
    assert np.abs(run.values[unmasked.weights]["w"] - mean).max() < 1e-6


def test_large_changes_are_clipped_and_counted_but_buffers_are_not():
    def model(weight, count):
        return Arrays(
            {"w": np.float32([weight, -weight]), "count": np.array(count), "var": np.float32([count, -np.inf])}
        )

    run = SecureSum(model(0, 0), [(model(100, 10**6 * slot), 7) for slot in range(3)], buffers=frozenset({"var"}))
    unmasked = run.run()
    assert {name: array.tolist() for name, array in run.values[unmasked.weights].items()} == {
        "w": [16, -16],
        "count": 10**6,
        "var": [10**6, -np.inf],
    }
    assert (
        unmasked.metrics.training == {CLIPPED_COUNT_METRIC: 6}
        and "raise privacy.secure_aggregation.bound" in run.head.status_note()
    )


def test_metrics_are_pooled_and_those_of_one_node_stay_hidden():
    parts = [
        {"examples": 10.0 + slot, **regression_partial_result([1e12 * slot], [-1e9 - slot], [1e-9])}
        for slot in range(3)
    ]
    metrics = {
        slot: SummedMetrics({"loss": 2.5, f"train_own{slot}": 1.0}, {**parts[slot], f"count/confusion/{slot}/0": 4.0})
        for slot in range(3)
    }
    run, _ = summing(3, metrics=metrics)
    unmasked = run.run()
    assert unmasked.metrics.training == {"loss": 2.5}
    assert unmasked.metrics.evaluation == pytest.approx(
        pool_partial_results(parts) | {f"count/confusion/{slot}/0": 4.0 for slot in range(3)}
    )
    assert not any("confusion/" in name for name in last(run, KeyOffer).metrics)


def test_any_threshold_of_shares_gives_the_secret_and_fewer_do_not():
    secret = shamir.new_secret(random := Random(1).randbytes)
    shares = shamir.split(secret, [0, 3, 7, 40, 9999], 4, random)
    for count in (3, 4, 5):
        assert {shamir.combine(dict(some)) == secret for some in combinations(shares.items(), count)} == {count >= 4}


def test_too_many_drop_outs_allow_another_attempt_until_unmasking_begins():
    run, _ = summing(10)
    assert run.run(without(4, MaskedUpdate)) == AttemptAbandoned(dict.fromkeys("0123", ""))
    first = last(run, KeyOffer)
    assert run.run(without(4, UnmaskRequest)) is None
    assert last(run, KeyOffer).keys.mask_key != first.keys.mask_key
    waiting = run.head.waiting()
    assert (waiting.what, waiting.have, waiting.need, waiting.who) == ("shares to unmask the sum", 6, 7, tuple("0123"))
    (again,) = run.head.on_joined("0")
    run.deliver(HEAD, Delivered("0", ask(run, again.message)))
    assert len(run.head.take_outcome().members) == 10


def test_a_round_that_was_unmasked_is_never_tried_again(tmp_path):
    run, _ = summing(3)
    run.logs["0"] = LogFolder(tmp_path / "logs" / "0")
    run.run()
    assert "a second sum could reveal an update" in run.run().reason
    assert len(list((tmp_path / "logs" / "0").iterdir())) == 1
    vault = member.load_state(LogFolder(tmp_path / "logs" / "0"))
    assert vault.revealed_shares and not (vault.seed or vault.mask_secret or vault.share_secret or vault.held_shares)


@pytest.mark.parametrize(
    ("unsaved", "violation"),
    [("", ""), ("held_shares", "uses a mask twice"), ("revealed_shares", "gives both shares of slot 3")],
)
def test_a_head_that_asks_twice_learns_nothing_if_members_persist_their_state(monkeypatch, unsaved, violation):
    """A head that names a second set is one whose first had no replica."""
    store = member.store_state
    monkeypatch.setattr(
        member,
        "store_state",
        lambda log, vault, masked: bool(getattr(vault, unsaved, False)) or store(log, vault, masked),
    )
    run, updates = summing(4)
    oracle = PrivacyOracle(
        job_from(
            {
                "name": "j",
                "method": {"name": "fedavg"},
                "model": {"name": "mlp"},
                "privacy": {"secure_aggregation": True},
            }
        ),
        {},
        4,
    )
    run.run_op = oracle.run
    run.run(without(4, UnmaskRequest))
    run.members["0"].tensors["weights"] = run.store(updates[1][0])
    assert isinstance(ask(run, last(run, MaskRequest)), MaskedUpdate)
    answers = [
        ask(run, UnmaskRequest(run.head.attempt, counted)) for counted in ((0, 1, 2, 3), (0, 1, 2), (0, 1, 2, 3))
    ]
    if violation:
        assert f"slot 0 in round 1 {violation}" in oracle.violations
    else:
        assert not oracle.violations and answers[0] == answers[2] and isinstance(answers[1], Declined)


@pytest.mark.parametrize(
    ("kind", "change", "reason"),
    [
        (ShareRequest, lambda message: replace(message, group=message.group[:2]), "at least 3"),
        (
            ShareRequest,
            lambda message: replace(message, group=(*message.group[:3], replace(message.group[3], mask_key=bytes(32)))),
            "not signed",
        ),
        (
            MaskRequest,
            lambda message: replace(message, shares={slot: message.shares[slot] for slot in (0, 1)}),
            "too few members",
        ),
        (MaskRequest, lambda message: replace(message, shares=message.shares | {3: bytes(80)}), "slot 3 were altered"),
        (UnmaskRequest, lambda message: replace(message, counted_slots=(0, 1, 1)), "too few members"),
        (
            RevealedShares,
            lambda message: replace(message, shares=message.shares | {0: bytes(32)}),
            "masks do not cancel",
        ),
        (KeyOffer, lambda message: replace(message, keys=replace(message.keys, slot=9)), "wrong slots"),
    ],
)
def test_wrong_messages_give_no_sum(kind, change, reason):
    run, _ = summing(4)
    run.secrets = {task: replace(each, keys=SimKeys(task, "node", 0)) for task, each in run.secrets.items()}
    outcome = run.run(changing(kind, change))
    assert isinstance(outcome, AttemptAbandoned | AggregationFailed) and reason in str(outcome)


def test_a_masked_update_of_another_size_is_left_out():
    run, _ = summing(4)
    wrong = changing(
        MaskedUpdate, lambda message: replace(message, masked=run.store(Arrays({"values": np.zeros(3, np.int32)})))
    )
    assert run.run(lambda sender, send: wrong(sender, send) if sender == "1" else send).members == ("0", "2", "3")


def test_a_full_disk_holds_the_answer_back_and_the_head_asks_again():
    run, _ = summing(3)
    run.logs["1"] = MemoryLog(lambda: True)
    assert run.run() is None and "1: it cannot write to its disk" in run.head.status_note()
    assert [send.to for send in run.head.on_timer(RETRY_S)] == ["1"]
