"""Which nodes get an order about recordings, and what the operator hears of them."""

from __future__ import annotations

from typing import Any
from unittest.mock import Mock

import pytest
from msgspec.structs import replace

from fog_common.errors import ConfigError
from fog_common.wire.api.requests import ChangeRecording, ReadRecordings
from fog_common.wire.api.states import OFFLINE, ONLINE
from fog_common.wire.control.messages import Profile
from fog_common.wire.data.recordings import RecordedDataset, RecordingAnswer
from fog_common.wire.serving.takeover import NamedSource
from fog_coordinator.state.nodes.node import Node
from fog_coordinator.telemetry.recording_relay import ANSWER_TIMEOUT_S, RESEND_AFTER_S, RecordingRelay

START = ChangeRecording("t1", "start", "day", "pump", duration_s=60.0)


class Fleet:
    def __init__(self, keys: Any = None) -> None:
        self.asked: list[str] = []
        self.relay = RecordingRelay(self, keys)
        self.nodes = {}
        for name, site in (("pi-1", "hall"), ("pi-2", "hall"), ("pi-3", "yard"), ("old", "hall")):
            sources: Any = {} if name == "old" else {"sources": {"pump": "mqtt"}}
            self.nodes[name] = Node(name, Profile(tier="edge", site=site, **sources))
            self.nodes[name].state = OFFLINE if name == "pi-3" else ONLINE

    def emit(self, effect: Any) -> None:
        self.asked.append(effect.node)
        self.last_query = effect.message

    def fetch(self, now: float, request: Any = START):
        return self.relay.fetch(now, "ada", False, self.nodes.values(), request)


def test_offline_old_and_silent_nodes_are_named_and_a_lost_order_is_sent_again():
    fleet = Fleet()
    report = fleet.fetch(0.0)
    assert (report.pending, report.skipped, fleet.asked) == (("pi-1", "pi-2"), ("old",), ["pi-1", "pi-2"])
    fleet.relay.on_answer(RecordingAnswer("pi-1", "t1", refusal="no"))
    fleet.relay.on_answer(RecordingAnswer("pi-2", "another"))
    fleet.relay.on_answer(RecordingAnswer("old", "t1"))
    assert fleet.fetch(0.2).pending == fleet.fetch(RESEND_AFTER_S).pending == ("pi-2",)
    assert fleet.asked == ["pi-1", "pi-2", "pi-2"]
    report = fleet.fetch(ANSWER_TIMEOUT_S)
    assert not report.pending
    assert [(node.node, node.refusal, node.absent[:9]) for node in report.nodes] == [
        ("pi-1", "no", ""),
        ("pi-2", "", "no answer"),
        ("pi-3", "", "offline"),
    ]


def test_a_data_set_is_reported_once_jobs_can_name_it():
    fleet, request = Fleet(), replace(START, nodes=("pi-1",))
    fleet.fetch(0.0, request)
    dataset = RecordedDataset(name="day", source="pump", kind="sensor", usable=True)
    fleet.relay.on_answer(RecordingAnswer("pi-1", "t1", (dataset,)))
    assert fleet.fetch(0.2, request).pending == ("pi-1",)
    node = fleet.nodes["pi-1"]
    node.profile = replace(node.profile, datasets=("day",), recordings=("day",))
    assert fleet.fetch(0.4, request).nodes[0].datasets == (dataset,)
    assert fleet.fetch(0.6, ReadRecordings("t2")).pending == ("pi-1",)


@pytest.mark.parametrize(
    ("request_", "error"),
    [
        (replace(START, source="pmp"), "did you mean 'pump'"),
        (replace(START, nodes=("old",)), "under `sources`"),
        (replace(START, nodes=("pi-9",)), "no node pi-9"),
        (replace(START, sites=("roof",)), "no node fits"),
        (replace(START, labels={"line": "3"}), "no node fits"),
        (ChangeRecording("t1", "delete", "digits"), "no selected node has recorded a data set digits"),
    ],
)
def test_an_order_that_concerns_no_node_is_an_error(request_, error):
    with pytest.raises(ConfigError, match=error):
        Fleet().fetch(0.0, request_)


def test_a_challenge_is_signed_at_the_next_poll_but_not_once_the_operator_has_given_up():
    fleet = Fleet(Mock(sign=lambda statement: statement))
    fleet.fetch(0.0)
    fleet.relay.on_answer(RecordingAnswer("pi-1", "t1", refusal="unsigned", challenge=b"first"))
    fleet.relay.on_answer(RecordingAnswer("pi-2", "t1"))  # an agent of 0.3.0
    assert fleet.fetch(0.2).pending == ("pi-1",)
    fleet.relay.on_answer(RecordingAnswer("pi-1", "t1", refusal="unsigned", challenge=b"second"))
    fleet.fetch(ANSWER_TIMEOUT_S)
    query = fleet.last_query
    assert (query.challenge, query.signature) == (b"first", query.bytes_to_sign("pi-1"))


def test_a_coordinator_without_keys_passes_on_why_the_node_refuses():
    fleet = Fleet()
    fleet.fetch(0.0)
    fleet.relay.on_answer(RecordingAnswer("pi-1", "t1", refusal="unsigned", challenge=b"first"))
    assert fleet.fetch(0.2).nodes[0].refusal == "unsigned"


def test_nodes_that_name_the_same_machines_record_them_once_and_a_refusal_passes_the_order_on():
    fleet = Fleet()
    for name, tier in (("pi-1", "edge"), ("pi-2", "fog"), ("pi-3", "edge")):
        node = fleet.nodes[name]
        node.profile = replace(node.profile, site="hall", tier=tier, named_sources={"pump": NamedSource("pump-7")})
    assert fleet.fetch(0.0).pending == ("pi-2",)
    fleet.relay.on_answer(RecordingAnswer("pi-2", "t1", refusal="no"))
    assert fleet.fetch(ANSWER_TIMEOUT_S).pending == ("pi-1",)
    fleet.relay.on_answer(RecordingAnswer("pi-1", "t1"))
    assert [each.node for each in fleet.fetch(ANSWER_TIMEOUT_S).nodes] == ["pi-1"] and fleet.asked == ["pi-2", "pi-1"]

    fleet.nodes["pi-1"].profile = replace(fleet.nodes["pi-1"].profile, recordings=("day",))
    assert fleet.fetch(20.0, replace(START, token="t2")).pending == ("pi-1",)
