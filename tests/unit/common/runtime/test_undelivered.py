"""Messages for a silent task, and when they are delivered after all."""

from __future__ import annotations

from msgspec import Struct
from msgspec.structs import replace

from fog_common.runtime.delivery.undelivered import UndeliveredMessages
from fog_common.runtime.machine import Peer, Send


class Word(Struct, frozen=True):
    number: int


class Other(Struct, frozen=True):
    number: int


WAS = Peer("head", "aggregator", -1, "edge-3", "site", "edge", incarnation=4, since=2)
SILENT = replace(WAS, incarnation=0)


def silent(*sent: Send) -> UndeliveredMessages:
    undelivered = UndeliveredMessages()
    undelivered.on_task_silent(WAS, SILENT, [("trainer-1", send) for send in sent])
    return undelivered


def test_a_returning_instance_receives_its_undelivered_messages_in_order() -> None:
    undelivered = silent(Send("head", Word(1)))
    undelivered.add("trainer-2", Send("head", Word(2)))
    assert undelivered.sent_by("trainer-2") == [Send("head", Word(2))]
    assert undelivered.take_for(WAS) == [("trainer-1", Send("head", Word(1))), ("trainer-2", Send("head", Word(2)))]
    assert "head" not in undelivered
    assert undelivered.take_for(WAS) == []


def test_a_new_instance_receives_no_undelivered_messages() -> None:
    assert silent(Send("head", Word(1))).take_for(replace(WAS, incarnation=5)) == []


def test_undelivered_messages_are_dropped_when_their_receiver_moves() -> None:
    undelivered = silent(Send("head", Word(1)))
    undelivered.forget_moved({"head": SILENT})
    assert "head" in undelivered
    undelivered.forget_moved({"head": replace(SILENT, node="edge-4", since=7)})
    assert "head" not in undelivered
    undelivered.on_task_silent(WAS, replace(SILENT, node="edge-4"), [("trainer-1", Send("head", Word(1)))])
    assert "head" not in undelivered


def test_superseded_duplicate_and_kept_messages_are_not_stored() -> None:
    undelivered = silent(Send("head", Word(1), latest=True), Send("head", Other(1), latest=True))
    undelivered.add("trainer-1", Send("head", Word(2), latest=True))
    undelivered.add("trainer-1", Send("head", Other(7)))
    undelivered.add("trainer-1", Send("head", Other(7)))
    undelivered.add("trainer-1", Send("head", Other(8), keep=3))
    assert [send.message for _, send in undelivered.take_for(WAS)] == [Other(1), Word(2), Other(7)]


def test_only_the_newest_messages_of_a_type_are_stored() -> None:
    undelivered = silent(Send("head", Other(0)))
    for number in range(100):
        undelivered.add("trainer-1", Send("head", Word(number), newest=2))
    assert [send.message for _, send in undelivered.take_for(WAS)] == [Other(0), Word(98), Word(99)]
