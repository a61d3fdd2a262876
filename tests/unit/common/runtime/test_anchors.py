"""Checkpoints that name anchors: what the disks retain, and what the replica holder gets."""

from __future__ import annotations

from typing import Any

import pytest

from fog_common.runtime.machine import Command, Delivered, RollBack, SaveCheckpoint
from support.scripted_hosts import ScriptedHosts, TextMessage, moved_peer, peer

ROOT, LEAF, OTHER = peer("root", "n"), peer("leaf", "m"), peer("near", "o")
ANCHORS = (3, 6, 9)


class Chain(ScriptedHosts):
    """Every third label is an anchor, and the newest two anchors are named."""

    def __init__(self, **holders: str) -> None:
        script: dict[str, list[Command]] = {}
        for label in range(12):
            script[f"word {label}"] = [SaveCheckpoint(label, tuple(each for each in ANCHORS if each <= label)[-2:])]
            script[f"word back {label}"] = [RollBack(label, "a stage lost steps")]
        super().__init__(
            {"root": script, "leaf": script, "near": {}}, ROOT, LEAF, OTHER, nodes=("n", "m", "o"), lockstep=True
        )
        self.publish_placement(buddies=holders)

    def tell(self, task: str, *words: Any, disk: str = "") -> list[str]:
        """Deliver each word and finish the writes, or only those on one disk. Return the replicas among them."""
        host = next(host for host in self.hosts.values() if task in host._host_state.tasks)
        written = []
        for word in words:
            host._host_state.post(task, Delivered("near", TextMessage(str(word))))
            host.on_timer(self.now)
            self.settle()
            written += self.finish_writes(*filter(None, [disk]))
        return [write for write in written if write.endswith("copy")]

    def labels(self, node: str) -> tuple[int, ...]:
        on_disk = self.disks[node].load().labels("leaf")
        assert on_disk == self.checkpoint_indexes[node].labels("leaf")
        return on_disk


def test_a_task_retains_its_newest_two_and_the_anchors_and_replicates_only_anchors():
    net = Chain(leaf="n")
    assert net.tell("leaf", 0, 1, 2) == ["n leaf -1 copy"], "the holder learns that there is nothing yet"
    assert net.tell("leaf", *range(3, 9)) == ["n leaf 3 copy", "n leaf 6 copy"]
    assert (net.labels("m"), net.labels("n")) == ((3, 6, 7, 8), (3, 6))
    assert net.tell("leaf", 9, 10, 11) == ["n leaf 9 copy"]
    assert (net.labels("m"), net.labels("n")) == ((6, 9, 10, 11), (6, 9))


def test_a_slow_holder_gets_every_anchor_in_order():
    net = Chain(leaf="n")
    net.tell("leaf", *range(12), disk="m")
    assert net.finish_writes() == ["n leaf -1 copy", "n leaf 6 copy", "n leaf 9 copy"]


def test_a_new_holder_gets_the_newest_anchor():
    net = Chain(leaf="n")
    net.tell("leaf", *range(9))
    net.publish_placement(buddies={"leaf": "o"})
    assert net.finish_writes() == ["o leaf 6 copy"]
    assert net.tell("leaf", 9, 10) == ["o leaf 9 copy"]


def test_a_restart_retains_the_anchors_and_sends_the_newest():
    net = Chain(leaf="n")
    net.tell("leaf", *range(6))
    net.tell("leaf", 6, 7, 8, disk="m")
    net.persists.clear()
    net.boot("m", incarnation=2)
    net.publish_placement(ROOT, moved_peer(LEAF, "m", 2, 2), OTHER, buddies={"leaf": "n"})
    assert net.finish_writes() == ["n leaf 6 copy"]
    assert net.received_by("leaf")[-1] == "Restored 8" and net.labels("m") == (3, 6, 7, 8)


@pytest.mark.parametrize(("newest", "back", "held"), [(6, 5, (3,)), (3, 2, (-1,)), (8, 7, (3, 6))])
def test_a_holder_forgets_an_anchor_that_a_rollback_has_undone(newest: int, back: int, held: tuple[int, ...]):
    net = Chain(leaf="n")
    net.tell("leaf", *range(newest + 1), f"back {back}")
    assert tuple(label for label in net.labels("n") if label >= held[0]) == held


@pytest.mark.parametrize(("source", "fetched"), [("m", (3, 6, 7, 8)), ("n", (3, 6))], ids=["drained", "lost"])
def test_a_moved_task_fetches_all_that_the_other_node_has(source: str, fetched: tuple[int, ...]):
    net = Chain(leaf="n")
    net.tell("leaf", *range(9))
    table = {"buddies": {"leaf": "n"}, "fetch": {"leaf": source}, "places": {"m": ("s", "edge")}}
    net.publish_placement(ROOT, moved_peer(LEAF, "o", 2), OTHER, **table)
    net.finish_writes()
    assert net.labels("o") == fetched and net.received_by("leaf")[-1] == f"Restored {fetched[-1]}"


def test_only_an_anchor_of_the_root_waits_for_its_replica():
    net = Chain(root="m")
    safe_labels = []
    for label in range(5):
        net.tell("root", label, disk="n")
        safe_labels.append(net.hosts["n"].root_safe_label)
    assert safe_labels == [0, 1, 2, 2, 4]
