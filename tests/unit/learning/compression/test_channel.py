"""The channels by plain calls, without a protocol around them."""

from __future__ import annotations

from typing import Any

from fog_common.runtime.machine import Blob, Handle, OpCompleted, Ref, RunOp
from fog_learning.compression.channel import CompressedClientChannel, CompressedServerChannel
from fog_learning.compression.messages import ModelDelivery
from fog_learning.job.compression_scheme import Scheme
from fog_learning.job.sections import JobFile
from fog_learning.validation.job_reader import job_from

TERNARY = {"compression": {"up": {"ternary": 0.1}}}
FIRST = OpCompleted(("first",), {"reference": Handle("w1")}, {"digest": 1.0, "bytes": 1000.0})
CHANGE = Blob("~d2", 10)


def job(method: str = "fedavg", **more: Any) -> JobFile:
    return job_from(
        {"name": "j", "method": {"name": method}, "model": {"name": "mlp"}, "data": {"name": "digits"}, **more}
    )


def started_server() -> CompressedServerChannel:
    server = CompressedServerChannel.from_job(job(**TERNARY))
    assert server is not None
    server.on_first_model(FIRST.refs, FIRST.numbers)
    return server


def publish(server: CompressedServerChannel) -> list[Ref | None]:
    """Publish round 1, and return what `on_op_completed` says after each op."""
    runs = [run for run in server.publish(Handle("true"), 1) if isinstance(run, RunOp)]
    outputs = [
        ({"reference": Handle(f"w{at}"), "coded": CHANGE}, {"digest": at, "bytes": 10, "left": 0.5})
        for at in range(2, 2 + len(runs))
    ]
    return [server.on_op_completed(OpCompleted(run.tag, *output)) for run, output in zip(runs, outputs, strict=True)]


def test_publishing_waits_for_every_downlink_codec_and_broadcasts_need_equal_codecs():
    server = started_server()
    server.assign_schemes({7: (Scheme("float16"), Scheme("float16"))})
    assert publish(server) == [None, Handle("true")]
    assert (server.delivery_for(0), server.delivery_for(7)) == (
        ModelDelivery(2, ((1, CHANGE),)),
        ModelDelivery(3, ((1, CHANGE),)),
    )
    assert (server.up_scheme_for(0), server.up_scheme_for(7)) == (None, Scheme("float16"))
    assert server.broadcast_delivery([0, 7]) is None
    assert server.broadcast_delivery([0, 1]) == ModelDelivery(2, ((1, CHANGE),))
    assert server.delivery_for(0) == ModelDelivery(2)


def test_a_replica_sends_no_full_model_until_rebuilt_and_counts_the_lost_norm_once():
    server = started_server()
    publish(server)
    assert server.rebuild(Handle("true")) == (Handle("true"), [])
    for _ in range(2):
        server = server.state_for_replica()
        weights, (run,) = server.rebuild(None)
        assert isinstance(run, RunOp)
        assert server.delivery_for(0, held_digest=0) == ModelDelivery(2)
        server.on_op_completed(OpCompleted(run.tag, {}, {}))
        assert server.delivery_for(0, held_digest=0) == ModelDelivery(2, (), weights)
        assert server.round_metrics == {"lost_norm": 0.5}


def test_a_client_follows_changes_and_falls_back_to_the_full_model_once():
    client, changed, full = (
        CompressedClientChannel.from_job(job(**TERNARY), 0),
        ModelDelivery(2, ((1, CHANGE),)),
        ModelDelivery(2, (), Blob("~w2", 1000)),
    )
    assert client is not None

    def op(model: ModelDelivery) -> str | None:
        action = client.fetch(model, ())
        return action.op if isinstance(action, RunOp) else action and "held"

    client.record_delivery(changed, None)
    assert op(changed) == "first_reference"
    client.on_fetched(FIRST)
    assert (op(ModelDelivery(1)), op(changed)) == ("held", "follow_changes")
    assert client.on_fetch_failed(changed)
    assert op(changed) is None
    client.record_delivery(full, None)
    assert op(changed) == "follow_changes"
    assert not client.on_fetch_failed(changed)
