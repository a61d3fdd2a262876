"""The spool of kept messages: expiry, pages, and the order of sending."""

from __future__ import annotations

from fog_common.runtime.checkpoints.spool import MESSAGES_PER_PAGE, Spool
from fog_common.runtime.machine import MAX_SPOOLED_PER_TYPE, Blob, ExpiringMessage, Ref, Send
from fog_common.transfer.blobs import MemoryBlobs


class Fact(ExpiringMessage, frozen=True, tag="spool.Fact"):
    round: int
    ref: Ref | None = None

    def expired_form(self, newer_count: int, keep: int) -> Fact:
        return self if newer_count < 3 else Fact(self.round)


class Work(ExpiringMessage, frozen=True, tag="spool.Work"):
    round: int


def fact(number: int, to: str = "root") -> Send:
    return Send(to, Fact(number, Blob(f"~n-1-{number}", 8)), keep=number)


def filled(count: int) -> Spool:
    spool = Spool(MemoryBlobs())
    for number in range(1, count + 1):
        spool.add(fact(number))
        spool.add(fact(number))  # twice, as a message that a checkpoint held back
        spool.to_checkpoint()
    return spool


def test_old_messages_are_reduced_or_dropped() -> None:
    spool = filled(10)
    assert [(send.message.round, send.message.ref is not None) for send in spool] == [
        (number, number > 7) for number in range(1, 11)
    ]
    for number in range(20):
        spool.add(Send("root", Work(number), keep=number))
    assert [send.message.round for send in spool if isinstance(send.message, Work)] == list(
        range(20 - MAX_SPOOLED_PER_TYPE, 20)
    )
    assert len(list(spool)) == 10 + MAX_SPOOLED_PER_TYPE


def test_a_checkpoint_names_old_messages_by_pages_that_do_not_change() -> None:
    spool = filled(10 * MESSAGES_PER_PAGE)
    recent, pages = spool.to_checkpoint()
    assert (
        len(recent) < 2 * MESSAGES_PER_PAGE and len(pages) * MESSAGES_PER_PAGE + len(recent) == 10 * MESSAGES_PER_PAGE
    )
    spool.add(fact(10 * MESSAGES_PER_PAGE + 1))
    assert spool.to_checkpoint()[1][: len(pages)] == pages
    spool.drop_up_to(MESSAGES_PER_PAGE + MESSAGES_PER_PAGE // 2)
    assert spool.pages == pages[1:], "a page stays as it is while it has one message that is needed"
    assert [send.keep for send in spool] == list(
        range(MESSAGES_PER_PAGE + MESSAGES_PER_PAGE // 2 + 1, 10 * MESSAGES_PER_PAGE + 2)
    )
    spool.drop_up_to(10 * MESSAGES_PER_PAGE + 1)
    assert list(spool) == [] and spool.pages == ()


def test_spooled_messages_are_sent_in_order_once_each_and_only_when_ready() -> None:
    spool = filled(3 * MESSAGES_PER_PAGE)
    sends = list(spool)
    held = sends.pop()
    assert all(spool.mark_ready(send) for send in sends)
    assert spool.take_ready("another", 5) == []
    assert spool.take_ready("root", 0) == []
    assert [send.keep for send in spool.take_ready("root", 5)] == [1, 2, 3, 4, 5]
    assert [send.keep for send in spool.take_ready("root", 10_000)] == list(range(6, 3 * MESSAGES_PER_PAGE))
    assert spool.take_ready("root", 5) == []
    assert spool.mark_ready(sends[7]) and spool.mark_ready(held)
    assert [send.keep for send in spool.take_ready("root", 5)] == [8, 3 * MESSAGES_PER_PAGE]
    spool.drop_up_to(8)
    assert not spool.mark_ready(sends[7])
