"""The channels by plain calls, without a protocol around them."""

from __future__ import annotations

from typing import Any

import pytest

from fog_agent.worker.hosting import program_of
from fog_common.runtime.machine import Blob, Handle, Ran, Ref, Run
from fog_learning.compression.channel import CompressedClientChannel, CompressedServerChannel
from fog_learning.compression.messages import Delivery
from fog_learning.job.compression_scheme import Scheme
from fog_learning.job.sections import JobFile
from fog_learning.validation.job_reader import job_from

TERNARY = {"compression": {"up": {"ternary": 0.1}}}
FIRST = Ran(("first",), {"reference": Handle("w1")}, {"digest": 1.0, "bytes": 1000.0})
CHANGE = Blob("~d2", 10)


def job(method: str = "fedavg", **more: Any) -> JobFile:
    return job_from({"name": "j", "method": {"name": method}, "model": {"name": "mlp"}, "data": {"name": "digits"}, **more})


def begun() -> CompressedServerChannel:
    server = CompressedServerChannel.of(job(**TERNARY))
    assert server is not None
    server.begin(FIRST.refs, FIRST.numbers)
    return server


def publish(server: CompressedServerChannel) -> list[Ref | None]:
    """Publish round 1, and return what `ran` says after each op."""
    runs = [run for run in server.publish(Handle("true"), 1) if isinstance(run, Run)]
    outputs = [({"reference": Handle(f"w{at}"), "coded": CHANGE}, {"digest": at, "bytes": 10, "left": 0.5}) for at in range(2, 2 + len(runs))]
    return [server.ran(Ran(run.tag, *output)) for run, output in zip(runs, outputs, strict=True)]


def test_a_round_closes_when_every_down_codec_has_its_change_and_a_broadcast_needs_equal_codecs():
    server = begun()
    server.assign({7: (Scheme("float16"), Scheme("float16"))})
    assert publish(server) == [None, Handle("true")]
    assert (server.deliver(0), server.deliver(7)) == (Delivery(2, ((1, CHANGE),)), Delivery(3, ((1, CHANGE),)))
    assert (server.up_of(0), server.up_of(7)) == (None, Scheme("float16"))
    assert server.broadcast([0, 7]) is None
    assert server.broadcast([0, 1]) == Delivery(2, ((1, CHANGE),))
    assert server.deliver(0) == Delivery(2)


def test_a_replica_sends_no_whole_model_until_it_is_rebuilt_and_counts_its_loss_once():
    server = begun()
    publish(server)
    assert server.rebuild(Handle("true")) == (Handle("true"), [])
    for _ in range(2):
        server = server.copied()
        weights, (run,) = server.rebuild(None)
        assert isinstance(run, Run)
        assert server.deliver(0, holds=0) == Delivery(2)
        server.ran(Ran(run.tag, {}, {}))
        assert server.deliver(0, holds=0) == Delivery(2, (), weights)
        assert server.numbers == {"lost_norm": 0.5}


def test_a_client_draws_the_first_model_follows_changes_asks_if_they_fail_and_gives_up_on_a_whole_model():
    client, changed, whole = CompressedClientChannel.of(job(**TERNARY), 0), Delivery(2, ((1, CHANGE),)), Delivery(2, (), Blob("~w2", 1000))
    assert client is not None

    def op(model: Delivery) -> str | None:
        way = client.fetch(model, ())
        return way.op if isinstance(way, Run) else way and "held"

    client.hear(changed, None)
    assert op(changed) == "first_reference"
    client.fetched(FIRST)
    assert (op(Delivery(1)), op(changed)) == ("held", "follow_changes")
    assert client.failed(changed)
    assert op(changed) is None
    client.hear(whole, None)
    assert op(changed) == "follow_changes"
    assert not client.failed(changed)


@pytest.mark.parametrize(
    ("method", "more", "version"),
    [
        ("fedavg", {}, 3),
        ("fog", {}, 3),
        ("fedavg", TERNARY, 3),
        ("fog", TERNARY, 4),
        ("fedavg", {**TERNARY, "rounds": {"mode": "async", "buffer": 2}}, 4),
    ],
)
def test_only_jobs_whose_stored_state_has_changed_write_the_newer_format(method: str, more: dict[str, Any], version: int):
    assert program_of(job(method, **more)).format == version
