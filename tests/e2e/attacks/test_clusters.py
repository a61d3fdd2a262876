"""What a member of a cluster of fog, whose members average among themselves, says to its neighbours, to its head and to other clusters."""

from __future__ import annotations

import itertools
import math
from array import array
from collections.abc import Iterator
from typing import Any

import pytest
from bench.attacks.fleet import MEMBER
from bench.attacks.harness import AttackHarness
from bench.attacks.raw_client import RawMqttClient
from blake3 import blake3

from fog_sim.standins.integers import DEFAULT_SIZE, StandinBackend, Value

pytestmark = pytest.mark.slow

HEAD = "nb"
"""It also owns data."""
TASKS = {"trainer-1": HEAD, "aggregator-1-1": HEAD, "trainer-2": "nc"}
"""A neighbour, the head of the cluster, and a task of the cluster above, each with its node."""
FAR = 1 << 52


def model(number: int, size: int = DEFAULT_SIZE) -> bytes:
    return bytes(StandinBackend.encode(Value(array("q", [number] * size))))


def tell(siege: AttackHarness, attacker: RawMqttClient, task: str, body: dict[str, Any], **blobs: bytes) -> None:
    """One message of the attacker's task. blobs: contents of its fields that name one."""
    named = {name: ["blob", blake3(content).hexdigest(), len(content)] for name, content in blobs.items()}
    parts = [[digest, size, 0, 0] for _, digest, size in named.values()]
    sender = "trainer-0" if attacker.user == MEMBER else "aggregator-1-1"
    message = siege.forge_frame(
        attacker.user, body | named, sender=sender, to=task, parts=parts, inline=list(blobs.values())
    )
    attacker.publish(siege.inbox_topic(TASKS.get(task, siege.root), attacker.user), message.bytes())


def refused(siege: AttackHarness, node: str, reason: str) -> Iterator[None]:
    """One step for each attempt, until the node's first task says that it refused something; a slow machine may need some more."""
    for _ in range(100):
        yield
        if reason in siege.task_on(node)["note"]:
            return
    raise AssertionError(f"{node} never refused: {reason}")


CHANGES: tuple[Any, ...] = (
    lambda call: {},  # other weights
    lambda call: {"number": FAR, "root": FAR},
    lambda call: {"line": [FAR] * len(call["line"])},
)


@pytest.mark.parametrize("task", TASKS)
def test_a_call_that_is_passed_on_is_that_of_the_head(clusters: AttackHarness, task: str):
    """It comes before the head's own one of the next round."""
    head = HEAD if task == "trainer-1" else clusters.root
    with clusters.attacker() as attacker:
        for change in CHANGES * 2:
            call = clusters.recorded_frame(head, "Call", wait_for_next=True).body
            call |= {"number": call["number"] + 1, "root": call["root"] + 1, "relay": []}
            tell(clusters, attacker, task, call | change(call), weights=model(1 << 40))
            tell(clusters, attacker, task, {"type": "Passed"}, weights=model(1 << 40))
    assert clusters.find_harm() == ""


@pytest.mark.parametrize("task", TASKS)
def test_nobody_heads_a_cluster_but_its_head(clusters: AttackHarness, task: str):
    """A consensus that the receiver took for newer than all of its head's would keep it from those."""
    head = HEAD if task == "trainer-1" else clusters.root
    call = clusters.recorded_frame(head, "Call").body
    far = {"number": FAR, "root": FAR, "line": [FAR] * len(call["line"]), "relay": []}
    with clusters.attacker() as attacker:
        for name in ("trainer-0", call["head"]):
            tell(clusters, attacker, task, call | far | {"head": name}, weights=model(1 << 40))
        for _ in range(5):
            links = clusters.recorded_frame(head, "Links", wait_for_next=True).body
            *line, _, number = links["epoch"]
            tell(clusters, attacker, task, links | {"epoch": [*line, FAR, number], "links": {"trainer-0": 1.0}})
            tell(clusters, attacker, task, {"type": "More", "epoch": links["epoch"], "turns": FAR})
            tell(
                clusters,
                attacker,
                task,
                {"type": "Pass", "number": number + 1, "line": call["line"], "relay": ["server", "trainer-0"]},
            )
    assert clusters.find_harm() == ""


def test_nobody_speaks_for_slots_of_others(clusters: AttackHarness):
    """At the moment of the head's call, before the honest answers."""
    with clusters.attacker() as attacker:
        for slots, _ in zip(
            itertools.cycle([[[1]], [[0, 2]], [[2]]]), refused(clusters, HEAD, "slots of other nodes"), strict=False
        ):
            call = clusters.recorded_frame(HEAD, "Call", wait_for_next=True).body
            tell(
                clusters,
                attacker,
                "aggregator-1-1",
                clusters.recorded_frame(MEMBER, "Ready").body | {"slots": slots, "number": call["number"]},
            )
    assert clusters.find_harm() == ""


def test_no_head_speaks_for_slots_of_other_clusters(clusters: AttackHarness):
    """At the moment of the root's call, before the answer of the honest head."""
    with clusters.attacker(HEAD) as attacker:
        for slots, _ in zip(
            itertools.cycle([[[2]], [[0, 2]]]),
            refused(clusters, clusters.root, "slots of other clusters"),
            strict=False,
        ):
            call = clusters.recorded_frame(clusters.root, "Call", wait_for_next=True).body
            tell(
                clusters,
                attacker,
                "server",
                clusters.recorded_frame(HEAD, "Ready").body | {"slots": slots, "number": call["number"]},
            )
    assert clusters.find_harm() == ""


SHARES = (
    (math.nan, model(1)),
    (math.inf, model(1)),
    (0.0, model(1)),
    (2.0**60, model(1)),
    (10.0, model(1, 3)),
    (10.0, b"x" * 100),
)
"""Examples, and their sum of weights: one of the two is impossible."""


def test_no_share_stops_a_consensus(clusters: AttackHarness):
    """Sent at the moment in which a consensus begins, so that it mostly comes before that of the member's own trainer."""
    with clusters.attacker() as attacker:
        for mass, content in SHARES * 4:
            epoch = clusters.recorded_frame(HEAD, "Links", wait_for_next=True).body["epoch"]
            tell(
                clusters,
                attacker,
                "trainer-1",
                {"type": "Share", "epoch": epoch, "turn": 0, "mass": mass},
                value=content,
            )
    assert clusters.find_harm() == ""


def test_what_a_member_hands_in_for_its_cluster_is_a_model(clusters: AttackHarness):
    """The head asks one member for the result of all; it may be this one, whose own trainer mostly answers later."""
    update = clusters.recorded_frame(MEMBER, "Update").body
    with clusters.attacker() as attacker:
        for _ in refused(clusters, HEAD, "3 numbers were received, but"):
            epoch = clusters.recorded_frame(HEAD, "Pull", wait_for_next=True).body["epoch"]
            tell(
                clusters,
                attacker,
                "aggregator-1-1",
                update | {"epoch": epoch, "number": epoch[-1]},
                weights=model(1, 3),
            )
    assert clusters.find_harm() == ""
