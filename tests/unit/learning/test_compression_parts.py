"""The state that compression keeps: it stays bounded, even with a hostile sender."""

from __future__ import annotations

import zlib

import pytest
from msgspec.structs import replace

from fog_common.errors import WireError
from fog_common.runtime.checkpoints import record
from fog_common.runtime.checkpoints.record import CheckpointRecord
from fog_common.runtime.machine import Blob, Handle
from fog_common.runtime.replicas import deltas
from fog_learning.compression.change_log import HeldModel
from fog_learning.compression.error_feedback import Residual
from fog_learning.compression.follower import ModelFollower
from fog_learning.compression.messages import MAX_KEPT_CHANGES, ModelDelivery, UpdateId
from fog_learning.compression.receipts import ReceiptTracker
from fog_learning.compression.reference_model import MAX_REPLICA_LOG_MODELS, ReferenceModel, ReplicaChangeLog
from fog_learning.job.compression_scheme import Scheme

FIRST = ({"reference": Handle("w1")}, {"digest": 1.0, "bytes": 1000.0})


def advance(reference: ReferenceModel, size_bytes: int) -> None:
    digest = reference.current.digest + 1
    refs = {"reference": Handle(f"w{digest}"), "coded": Blob(f"~d{digest}", size_bytes)}
    reference.on_advanced(refs, {"digest": digest, "bytes": size_bytes, "left": 1.0})


@pytest.mark.parametrize(("size_bytes", "kept"), [(1, MAX_KEPT_CHANGES), (300, 3), (5000, 1)])
def test_a_receiver_gets_deltas_only_while_they_are_few_and_smaller_than_the_model(size_bytes: int, kept: int):
    reference = ReferenceModel.begin(Scheme("ternary", 0.1), *FIRST)
    for _ in range(99):
        advance(reference, size_bytes)
    assert reference.delivery_since(100) == ModelDelivery(100)
    assert reference.latest_delivery() == ModelDelivery(100, ((99, Blob("~d100", size_bytes)),))
    assert [base for base, _ in reference.delivery_since(100 - kept).changes] == list(range(100 - kept, 100))
    assert reference.delivery_since(99 - kept) == reference.delivery_since(0) == ModelDelivery(100, (), Handle("w100"))


def test_a_follower_chains_a_full_model_with_the_broadcasts_that_overtook_it():
    follower, changes = ModelFollower(), [Blob(f"~d{digest}", 1) for digest in (8, 9)]
    follower.on_first_model(*FIRST)
    follower.record_delivery(ModelDelivery(9, ((8, changes[1]),)))
    follower.record_delivery(ModelDelivery(8, ((7, changes[0]),)))
    assert follower.follow_op(9, ()) is None
    follower.record_delivery(ModelDelivery(7, (), Handle("w7")))
    run = follower.follow_op(9, ())
    assert run is not None
    assert run.refs == {"reference": Handle("w7"), "change0": changes[0], "change1": changes[1]}


def test_circular_or_endless_changes_keep_a_followers_memory_bounded():
    follower = ModelFollower()
    follower.on_first_model(*FIRST)
    for digest in range(2, 500):
        follower.record_delivery(ModelDelivery(digest, ((digest ^ 1, Blob("~d", 1)),)))
    assert follower.follow_op(499, ()) is None
    assert len(follower.log.changes) <= 2 * MAX_KEPT_CHANGES + 1


def test_a_replica_change_log_restarts_when_its_changes_outgrow_the_model():
    reference = ReferenceModel.begin(Scheme("quantize", 8), *FIRST)
    change_log, starts = ReplicaChangeLog.begin(reference, is_seeded=True), []
    for _ in range(40):
        advance(reference, 250)
        change_log.add(reference)
        starts.append(change_log.snapshot and change_log.snapshot.digest)
        assert len(change_log.changes) == reference.current.digest - (starts[-1] or 1) <= 4 * MAX_REPLICA_LOG_MODELS
    assert list(dict.fromkeys(starts)) == [None, 18, 35]


def test_the_root_reports_the_norm_of_a_residual_lost_in_a_restart():
    receipts = ReceiptTracker()
    for update_id in (UpdateId(1, 1, 0.5), UpdateId(2, 1, 0.75), UpdateId(3, 3, 0.1), UpdateId(3, 3, 0.1)):
        receipts.record_update(0, update_id)
    assert receipts.status_note() == "1 residual was lost with a disk or a node (total norm 0.75)"


def test_a_replica_delta_applies_only_to_its_base_and_within_size_limits():
    old, new = Blob("a" * 64, 5), Blob("b" * 64, 5)
    base = CheckpointRecord("server", "server", 1, 1.0, bytes(range(256)) * 8, b"", b"", (old,), replica_machine=b"")
    copy = replace(base, label=2, blobs=(old, new))
    replica, blobs = deltas.build_replica_message(copy, base)
    assert (deltas.apply_delta(replica, base), blobs) == (copy, (new,))
    assert len(replica.delta) < 100
    bomb = zlib.compress(record.encode(replace(copy, machine=bytes(2 * deltas.MAX_DELTA_RECORD_BYTES))))
    for packed in (replica.delta[:-3], bomb, zlib.compress(record.encode(replace(copy, task="other")))):
        with pytest.raises(WireError):
            deltas.apply_delta(replace(replica, delta=packed), base)
    with pytest.raises(WireError):
        deltas.apply_delta(replica, replace(base, job_now=2.0))


def test_a_duplicate_first_receipt_after_a_rollback_does_not_count_as_fresh():
    receipts, residual = ReceiptTracker(), Residual()
    first = receipts.newest
    residual.apply_round_receipt(first, 0)
    sent = residual.on_encoded(
        1, HeldModel(1, Handle("w")), {"coded": Handle("u"), "rest": Handle("e")}, {"mark": 5, "left": 1.0}
    )
    receipts.close_round(1, [(0, 1, 5)], 2)
    residual.apply_round_receipt(receipts.newest, 0)
    assert sent.status == "counted"
    assert residual.find_for_resend(1, 1) is sent
    residual.apply_round_receipt(first, 0)
    residual.apply_round_receipt(first, 0)
    assert not residual.has_fresh_receipt
