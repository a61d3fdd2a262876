"""A spool by plain calls: what fades, what lies in pages, what is on its way."""

from __future__ import annotations

from fog_common.runtime.checkpoints.spool import PAGE, Spool
from fog_common.runtime.machine import WHOLE, Blob, Fading, Ref, Send
from fog_common.transfer.blobs import MemoryBlobs


class Fact(Fading, frozen=True, tag="spool.Fact"):
    round: int
    ref: Ref | None = None

    def faded(self, newer: int, keep: int) -> Fact:
        return self if newer < 3 else Fact(self.round)


class Work(Fading, frozen=True, tag="spool.Work"):
    round: int


def fact(number: int, to: str = "root") -> Send:
    return Send(to, Fact(number, Blob(f"~n-1-{number}", 8)), keep=number)


def filled(count: int) -> Spool:
    spool = Spool(MemoryBlobs())
    for number in range(1, count + 1):
        spool.add(fact(number))
        spool.add(fact(number))  # twice, as a message that a Save held back
        spool.save()
    return spool


def test_old_messages_fade_or_go() -> None:
    spool = filled(10)
    assert [(send.message.round, send.message.ref is not None) for send in spool] == [(number, number > 7) for number in range(1, 11)]
    for number in range(20):
        spool.add(Send("root", Work(number), keep=number))
    assert [send.message.round for send in spool if isinstance(send.message, Work)] == list(range(20 - WHOLE, 20))
    assert len(list(spool)) == 10 + WHOLE


def test_a_save_names_old_messages_by_pages_that_do_not_change() -> None:
    spool = filled(10 * PAGE)
    recent, pages = spool.save()
    assert len(recent) < 2 * PAGE and len(pages) * PAGE + len(recent) == 10 * PAGE
    spool.add(fact(10 * PAGE + 1))
    assert spool.save()[1][: len(pages)] == pages
    spool.free(PAGE + PAGE // 2)
    assert spool.pages == pages[1:], "a page stays as it is while it has one message that is needed"
    assert [send.keep for send in spool] == list(range(PAGE + PAGE // 2 + 1, 10 * PAGE + 2))
    spool.free(10 * PAGE + 1)
    assert list(spool) == [] and spool.pages == ()


def test_messages_leave_in_order_once_each_and_only_if_they_may() -> None:
    spool = filled(3 * PAGE)
    sends = list(spool)
    held = sends.pop()
    assert all(spool.release(send) for send in sends)
    assert spool.leaving("another", 5) == []
    assert spool.leaving("root", 0) == []
    assert [send.keep for send in spool.leaving("root", 5)] == [1, 2, 3, 4, 5]
    assert [send.keep for send in spool.leaving("root", 10_000)] == list(range(6, 3 * PAGE))
    assert spool.leaving("root", 5) == []
    assert spool.release(sends[7]) and spool.release(held)
    assert [send.keep for send in spool.leaving("root", 5)] == [8, 3 * PAGE]
    spool.free(8)
    assert not spool.release(sends[7])
