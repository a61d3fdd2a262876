"""Forged messages from a member of a `fog` cluster that averages by consensus, sent to its neighbours, its head and
other clusters.
"""

from __future__ import annotations

import itertools
import math
from array import array
from collections.abc import Iterator
from typing import Any

import pytest
from bench.attacks.harness import AttackHarness
from blake3 import blake3

from fog_testkit.fleets.guarded import MEMBER
from fog_testkit.raw_client import RawMqttClient
from fog_testkit.standins.integers import DEFAULT_SIZE, StandinBackend, Value

pytestmark = pytest.mark.slow

HEAD = "nb"
"""It also owns data."""
TASKS = {"trainer-1": HEAD, "aggregator-1-1": HEAD, "trainer-2": "nc"}
"""A neighbour, the head of the cluster, and a task of the cluster above, each with its node."""
HUGE_NUMBER = 1 << 52


def encoded_model(number: int, size: int = DEFAULT_SIZE) -> bytes:
    return bytes(StandinBackend.encode(Value(array("q", [number] * size))))


def send_forged(
    harness: AttackHarness, attacker: RawMqttClient, task: str, body: dict[str, Any], **blobs: bytes
) -> None:
    """Send one message as the attacker's task. `blobs` holds the content of each field that refers to a blob."""
    named = {name: ["blob", blake3(content).hexdigest(), len(content)] for name, content in blobs.items()}
    parts = [[digest, size, 0, 0] for _, digest, size in named.values()]
    sender = "trainer-0" if attacker.user == MEMBER else "aggregator-1-1"
    message = harness.forge_frame(
        attacker.user, body | named, sender=sender, to=task, manifest=parts, inline=list(blobs.values())
    )
    attacker.publish(harness.inbox_topic(TASKS.get(task, harness.root), attacker.user), message.bytes())


def attempts_until_refused(harness: AttackHarness, node: str, reason: str) -> Iterator[None]:
    """Yield once per attempt, until the node's first task reports the refusal. A slow machine may need several
    attempts.
    """
    for _ in range(100):
        yield
        if reason in harness.task_on(node)["note"]:
            return
    raise AssertionError(f"{node} never refused: {reason}")


CALL_MUTATIONS: tuple[Any, ...] = (
    lambda call: {},  # other weights
    lambda call: {"number": HUGE_NUMBER, "root": HUGE_NUMBER},
    lambda call: {"line": [HUGE_NUMBER] * len(call["line"])},
)


@pytest.mark.parametrize("task", TASKS)
def test_a_relayed_call_is_accepted_only_if_it_matches_the_heads_call(clusters: AttackHarness, task: str):
    """The forged call arrives before the head's real call of the next round."""
    head = HEAD if task == "trainer-1" else clusters.root
    with clusters.attacker() as attacker:
        for change in CALL_MUTATIONS * 2:
            call = clusters.recorded_frame(head, "Call", wait_for_next=True).body
            call |= {"number": call["number"] + 1, "root": call["root"] + 1, "relay": []}
            send_forged(clusters, attacker, task, call | change(call), weights=encoded_model(1 << 40))
            send_forged(clusters, attacker, task, {"type": "Passed"}, weights=encoded_model(1 << 40))
    assert clusters.find_harm() == ""


@pytest.mark.parametrize("task", TASKS)
def test_only_the_cluster_head_can_start_or_steer_a_consensus(clusters: AttackHarness, task: str):
    """A receiver that accepted a forged consensus with a huge number would ignore all later ones from its head."""
    head = HEAD if task == "trainer-1" else clusters.root
    call = clusters.recorded_frame(head, "Call").body
    far = {"number": HUGE_NUMBER, "root": HUGE_NUMBER, "line": [HUGE_NUMBER] * len(call["line"]), "relay": []}
    with clusters.attacker() as attacker:
        for name in ("trainer-0", call["head"]):
            send_forged(clusters, attacker, task, call | far | {"head": name}, weights=encoded_model(1 << 40))
        for _ in range(5):
            links = clusters.recorded_frame(head, "Links", wait_for_next=True).body
            *line, _, number = links["epoch"]
            send_forged(
                clusters, attacker, task, links | {"epoch": [*line, HUGE_NUMBER, number], "links": {"trainer-0": 1.0}}
            )
            send_forged(clusters, attacker, task, {"type": "More", "epoch": links["epoch"], "turns": HUGE_NUMBER})
            send_forged(
                clusters,
                attacker,
                task,
                {"type": "Pass", "number": number + 1, "line": call["line"], "relay": ["server", "trainer-0"]},
            )
    assert clusters.find_harm() == ""


def test_a_member_that_claims_the_slots_of_other_nodes_is_refused(clusters: AttackHarness):
    """At the moment of the head's call, before the honest answers."""
    with clusters.attacker() as attacker:
        for slots, _ in zip(
            itertools.cycle([[[1]], [[0, 2]], [[2]]]),
            attempts_until_refused(clusters, HEAD, "slots of other nodes"),
            strict=False,
        ):
            call = clusters.recorded_frame(HEAD, "Call", wait_for_next=True).body
            send_forged(
                clusters,
                attacker,
                "aggregator-1-1",
                clusters.recorded_frame(MEMBER, "Ready").body | {"slots": slots, "number": call["number"]},
            )
    assert clusters.find_harm() == ""


def test_a_head_that_claims_the_slots_of_other_clusters_is_refused(clusters: AttackHarness):
    """At the moment of the root's call, before the answer of the honest head."""
    with clusters.attacker(HEAD) as attacker:
        for slots, _ in zip(
            itertools.cycle([[[2]], [[0, 2]]]),
            attempts_until_refused(clusters, clusters.root, "slots of other clusters"),
            strict=False,
        ):
            call = clusters.recorded_frame(clusters.root, "Call", wait_for_next=True).body
            send_forged(
                clusters,
                attacker,
                "server",
                clusters.recorded_frame(HEAD, "Ready").body | {"slots": slots, "number": call["number"]},
            )
    assert clusters.find_harm() == ""


INVALID_SHARES = (
    (math.nan, encoded_model(1)),
    (math.inf, encoded_model(1)),
    (0.0, encoded_model(1)),
    (2.0**60, encoded_model(1)),
    (10.0, encoded_model(1, 3)),
    (10.0, b"x" * 100),
)
"""Examples, and their sum of weights: one of the two is impossible."""


def test_an_invalid_share_does_not_stop_a_consensus(clusters: AttackHarness):
    """Sent at the moment in which a consensus begins, so that it mostly comes before that of the member's own trainer."""
    with clusters.attacker() as attacker:
        for mass, content in INVALID_SHARES * 4:
            epoch = clusters.recorded_frame(HEAD, "Links", wait_for_next=True).body["epoch"]
            send_forged(
                clusters,
                attacker,
                "trainer-1",
                {"type": "Share", "epoch": epoch, "turn": 0, "mass": mass},
                value=content,
            )
    assert clusters.find_harm() == ""


def test_a_cluster_result_of_the_wrong_size_is_refused(clusters: AttackHarness):
    """The head asks one member for the result of all; it may be this one, whose own trainer mostly answers later."""
    update = clusters.recorded_frame(MEMBER, "Update").body
    with clusters.attacker() as attacker:
        for _ in attempts_until_refused(clusters, HEAD, "3 numbers were received, but"):
            epoch = clusters.recorded_frame(HEAD, "Pull", wait_for_next=True).body["epoch"]
            send_forged(
                clusters,
                attacker,
                "aggregator-1-1",
                update | {"epoch": epoch, "number": epoch[-1]},
                weights=encoded_model(1, 3),
            )
    assert clusters.find_harm() == ""
