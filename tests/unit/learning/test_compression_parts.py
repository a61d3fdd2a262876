"""The values of compression by plain calls: what stays bounded, and what a hostile sender cannot do."""

from __future__ import annotations

import zlib

import pytest
from msgspec.structs import replace

from fog_common.errors import WireError
from fog_common.runtime.checkpoints import record
from fog_common.runtime.checkpoints.record import Record
from fog_common.runtime.machine import Blob, Handle
from fog_common.runtime.replicas import deltas
from fog_learning.compression.change_log import HeldModel
from fog_learning.compression.error_feedback import Residual
from fog_learning.compression.follower import Follower
from fog_learning.compression.messages import CHANGES, Delivery, Stamp
from fog_learning.compression.receipts import Receipts
from fog_learning.compression.reference_model import MODELS, ChangeTrail, ReferenceModel
from fog_learning.job.compression_scheme import Scheme

FIRST = ({"reference": Handle("w1")}, {"digest": 1.0, "bytes": 1000.0})


def advance(reference: ReferenceModel, size_bytes: int) -> None:
    digest = reference.held.digest + 1
    refs = {"reference": Handle(f"w{digest}"), "coded": Blob(f"~d{digest}", size_bytes)}
    reference.advanced(refs, {"digest": digest, "bytes": size_bytes, "left": 1.0})


@pytest.mark.parametrize(("size_bytes", "kept"), [(1, CHANGES), (300, 3), (5000, 1)])
def test_a_receiver_gets_the_changes_that_it_lacks_while_they_are_few_and_smaller_than_the_model(size_bytes: int, kept: int):
    reference = ReferenceModel.begin(Scheme("ternary", 0.1), *FIRST)
    for _ in range(99):
        advance(reference, size_bytes)
    assert reference.since(100) == Delivery(100)
    assert reference.newest() == Delivery(100, ((99, Blob("~d100", size_bytes)),))
    assert [base for base, _ in reference.since(100 - kept).steps] == list(range(100 - kept, 100))
    assert reference.since(99 - kept) == reference.since(0) == Delivery(100, (), Handle("w100"))


def test_a_follower_chains_a_whole_model_with_the_casts_that_overtook_it():
    follower, changes = Follower(), [Blob(f"~d{digest}", 1) for digest in (8, 9)]
    follower.begin(*FIRST)
    follower.take(Delivery(9, ((8, changes[1]),)))
    follower.take(Delivery(8, ((7, changes[0]),)))
    assert follower.follow(9, ()) is None
    follower.take(Delivery(7, (), Handle("w7")))
    run = follower.follow(9, ())
    assert run is not None
    assert run.refs == {"reference": Handle("w7"), "change0": changes[0], "change1": changes[1]}


def test_changes_in_a_circle_or_without_end_cost_a_follower_nothing():
    follower = Follower()
    follower.begin(*FIRST)
    for digest in range(2, 500):
        follower.take(Delivery(digest, ((digest ^ 1, Blob("~d", 1)),)))
    assert follower.follow(499, ()) is None
    assert len(follower.log.changes) <= 2 * CHANGES + 1


def test_a_trail_begins_anew_when_its_changes_outgrow_the_models():
    reference = ReferenceModel.begin(Scheme("quantize", 8), *FIRST)
    trail, starts = ChangeTrail.begin(reference, drawn=True), []
    for _ in range(40):
        advance(reference, 250)
        trail.add(reference)
        starts.append(trail.start and trail.start.digest)
        assert len(trail.changes) == reference.held.digest - (starts[-1] or 1) <= 4 * MODELS
    assert list(dict.fromkeys(starts)) == [None, 18, 35]


def test_the_root_names_the_last_norm_of_a_residual_whose_sender_has_begun_anew():
    receipts = Receipts()
    for stamp in (Stamp(1, 1, 0.5), Stamp(2, 1, 0.75), Stamp(3, 3, 0.1), Stamp(3, 3, 0.1)):
        receipts.hear(0, stamp)
    assert receipts.note() == "1 residual was lost with a disk or a node (total norm 0.75)"


def test_a_difference_to_a_copy_is_read_only_with_its_base_and_within_bounds():
    old, new = Blob("a" * 64, 5), Blob("b" * 64, 5)
    base = Record("server", "server", 1, 1.0, bytes(range(256)) * 8, b"", b"", (old,), lean=b"")
    copy = replace(base, label=2, blobs=(old, new))
    replica, blobs = deltas.letter_of(copy, base)
    assert (deltas.unpacked(replica, base), blobs) == (copy, (new,))
    assert len(replica.packed) < 100
    bomb = zlib.compress(record.encode(replace(copy, machine=bytes(2 * deltas.MOST_BYTES))))
    for packed in (replica.packed[:-3], bomb, zlib.compress(record.encode(replace(copy, task="other")))):
        with pytest.raises(WireError):
            deltas.unpacked(replace(replica, packed=packed), base)
    with pytest.raises(WireError):
        deltas.unpacked(replica, replace(base, job_now=2.0))


def test_the_first_call_of_a_root_that_has_fallen_back_settles_nothing_when_it_comes_twice():
    receipts, residual = Receipts(), Residual()
    first = receipts.newest
    residual.hear(first, 0)
    sent = residual.encoded(1, HeldModel(1, Handle("w")), {"coded": Handle("u"), "rest": Handle("e")}, {"mark": 5, "left": 1.0})
    receipts.close(1, [(0, 1, 5)], 2)
    residual.hear(receipts.newest, 0)
    assert sent.verdict == "counted"
    assert residual.find(1, 1) is sent
    residual.hear(first, 0)
    residual.hear(first, 0)
    assert not residual.informed
