"""What a member, or a node without a part in the job, sends to the hosts of its tasks. After each attack the job goes
on with the right weights.
"""

from __future__ import annotations

import os

import pytest
from bench.attacks import forging
from bench.attacks.harness import AttackHarness
from blake3 import blake3

from fog_common.wire import topics
from fog_testkit.fleets.guarded import CLOUD_NODE, MEMBER, OUTSIDER
from support.few import tiered_cases

HOST = "@host"
VICTIM = "nb"
HUGE_NUMBERS = (1 << 62, 1 << 53, 1_000_000)
"""Outside every range, at its end, and plausible."""


def replica(siege: AttackHarness, task: str, role: str, label: int, blobs: list[tuple[str, int]]) -> dict[str, object]:
    """A replica of a task's checkpoint as its node sends it, but with other blobs."""
    record = siege.recorded_frame(CLOUD_NODE, "Replica").body["record"]
    named = [["blob", name, size] for name, size in blobs]
    return {"type": "Replica", "record": {**record, "task": task, "role": role, "label": label, "blobs": named}}


@pytest.mark.parametrize("where", tiered_cases(["absolute", "relative"], 1, 1))
@pytest.mark.parametrize(("thief", "victim"), [(MEMBER, VICTIM), (CLOUD_NODE, MEMBER)])
def test_a_forged_checkpoint_replica_cannot_read_a_file_of_its_holder(
    siege: AttackHarness, where: str, thief: str, victim: str
):
    """C1. A checkpoint names a file as its blob, and a Fetch asks for it; also from the node whose replicas the victim
    does keep.
    """
    file = siege.fleet.folder / f"{victim}.yaml"
    blobs = siege.fleet.folder / victim / "jobs" / siege.job / "blobs"
    name = str(file) if where == "absolute" else os.path.relpath(file, blobs)
    task = siege.task_on(thief)
    secret = siege.fleet.passwords[victim].encode()
    assert secret in file.read_bytes()
    with siege.attacker(thief) as attacker:
        topic = siege.inbox_topic(victim, thief)
        label = task["round"] + 1_000_000
        attacker.publish(
            topic,
            siege.forge_frame(
                thief,
                replica(siege, task["task"], task["role"], label, [(name, file.stat().st_size)]),
                sender=HOST,
                to=HOST,
            ).bytes(),
        )
        for _ in range(3):
            attacker.publish(
                topic, siege.forge_frame(thief, {"type": "Fetch", "task": task["task"]}, sender=HOST, to=HOST).bytes()
            )
            siege.wait_for_round_after(siege.status()["round"])
    assert siege.find_harm(secret) == ""


def test_a_replica_that_names_a_file_with_a_wrong_size_crashes_no_worker(siege: AttackHarness):
    """C1, its other half."""
    file = siege.fleet.folder / f"{VICTIM}.yaml"
    task = siege.task_on(MEMBER)
    with siege.attacker() as attacker:
        for size in (1, 1 << 40):
            forged_replica = replica(siege, task["task"], task["role"], task["round"] + size, [(str(file), size)])
            fetch = {"type": "Fetch", "task": task["task"]}
            for body in (forged_replica, fetch):
                attacker.publish(
                    siege.inbox_topic(VICTIM, MEMBER), siege.forge_frame(MEMBER, body, sender=HOST, to=HOST).bytes()
                )
    assert siege.find_harm() == ""


@pytest.mark.parametrize("number", tiered_cases(HUGE_NUMBERS, 1, 1))
@pytest.mark.parametrize("who", [OUTSIDER, MEMBER])
def test_a_forged_header_cannot_advance_the_view_or_the_durable_checkpoint(siege: AttackHarness, who: str, number: int):
    """C3. One offer that claims a newer view and a later durable checkpoint than exist, sent to the server and to a
    trainer.
    """
    with siege.attacker(who) as attacker:
        for victim in (CLOUD_NODE, VICTIM):
            for fields in ({"view": number, "root_safe_label": number}, {"root_safe_label": number}):
                message = siege.forge_frame(MEMBER, siege.recorded_frame(MEMBER).body, **fields)
                attacker.publish(siege.inbox_topic(victim, who), message.bytes())
    assert siege.find_harm() == ""


@pytest.mark.parametrize(
    "text", tiered_cases(["#", "\udcff".encode("utf-8", "surrogatepass").decode("latin-1"), "\x01", "a/b", ""], 2, 2)
)
def test_a_forged_frame_cannot_make_its_receiver_publish_to_an_invalid_topic(siege: AttackHarness, text: str):
    """H1. Every text of a frame in turn is one that no topic may hold: the broker disconnects a client that replies on
    such a topic.
    """
    texts = [name for name, value in siege.recorded_frame(MEMBER).fields.items() if isinstance(value, str)]
    with siege.attacker(OUTSIDER) as attacker:
        for victim in (CLOUD_NODE, VICTIM, "coordinator"):
            for name in texts:
                message = siege.forge_frame(MEMBER, siege.recorded_frame(MEMBER).body, **{name: text})
                attacker.publish(siege.inbox_topic(victim, OUTSIDER), message.bytes())
    assert siege.find_harm() == ""


@pytest.mark.parametrize(
    ("who", "victim", "label"),
    tiered_cases([(MEMBER, VICTIM, 1), (MEMBER, CLOUD_NODE, 1_000_000), (CLOUD_NODE, MEMBER, 1)], 1, 1),
)
def test_a_replica_with_a_missing_blob_does_not_block_checkpoint_writes(
    siege: AttackHarness, who: str, victim: str, label: int
):
    """H3. The victim's tasks must keep writing checkpoints: without them no update leaves a trainer."""
    task = siege.task_on(who)
    missing = blake3(b"nobody has this").hexdigest()
    with siege.attacker(who) as attacker:
        forged_replica = replica(siege, task["task"], task["role"], task["round"] + label, [(missing, 15)])
        attacker.publish(
            siege.inbox_topic(victim, who), siege.forge_frame(who, forged_replica, sender=HOST, to=HOST).bytes()
        )
    assert siege.find_harm() == ""


@pytest.mark.parametrize("what", tiered_cases(["blobs", "letters"], 1, 1))
def test_a_huge_probe_gets_no_oversized_reply(siege: AttackHarness, what: str):
    """H4. A probe of 1.9 MB asks for more states than a message may hold."""
    oversized_fields = {
        "letters": [["s", number] for number in range(1 << 31, (1 << 31) + 230_000)],
        "blobs": list(range(1 << 31, (1 << 31) + 370_000)),
    }
    fields = {"number": 1, "bases": [], "letters": [], "blobs": [], "window": 32, what: oversized_fields[what]}
    with siege.attacker() as attacker:
        for victim in (VICTIM, CLOUD_NODE, "coordinator"):
            attacker.publish(
                siege.inbox_topic(victim, MEMBER), siege.recorded_frame(MEMBER).as_tag("probe", **fields).bytes()
            )
        assert attacker.connected, "the broker took the probe"
    assert siege.find_harm() == ""


@pytest.mark.parametrize("who", tiered_cases([MEMBER, OUTSIDER], 1, 1))
def test_announced_blobs_take_no_memory_before_their_data_arrives(siege: AttackHarness, who: str):
    """H5. Large blobs are announced, and one byte near their end is sent of each."""
    chunk, count = 1 << 16, 500
    incarnation = siege.recorded_frame(MEMBER)["incarnation"]
    with siege.attacker(who) as attacker:
        for victim in (VICTIM, CLOUD_NODE, "coordinator"):
            parts = [[blake3(bytes([number])).hexdigest(), chunk * count + 1, number, chunk] for number in range(1, 11)]
            attacker.publish(siege.inbox_topic(victim, who), siege.forge_frame(MEMBER, b"", manifest=parts).bytes())
            tails = [forging.make_chunk(incarnation, int(part[2]), count, count + 1, b"x") for part in parts]
            attacker.publish(siege.inbox_topic(victim, who), *tails)
    assert siege.find_harm() == ""


@pytest.mark.slow
def test_a_flood_of_streams_from_one_node_does_not_lock_out_the_others(siege: AttackHarness):
    """H7. More streams, and more kinds of topic, than an endpoint remembers, all from one node; then the job ends with
    a result of another one.
    """
    message = siege.forge_frame(MEMBER, b"x")
    with siege.attacker() as attacker:
        for begin in range(0, 2000, 500):  # as many as the broker holds for one reader
            attacker.publish(
                siege.inbox_topic("coordinator", MEMBER),
                *(message.with_fields(stream=f"s{number}").bytes() for number in range(begin, begin + 500)),
            )
            for number in range(begin, begin + 100):
                attacker.publish(siege.inbox_topic("coordinator", MEMBER, f"{topics.BULK}~{number}"), message.bytes())
            siege.client.request("ping")
    assert siege.find_harm() == ""
    assert siege.finish()["state"] == "finished"


@pytest.mark.slow
def test_broadcasts_from_a_node_outside_the_job_reach_no_worker(siege: AttackHarness):
    """H8. They are not even received: what a worker counts as broadcasts is what the server sent."""
    filler = siege.forge_frame(MEMBER, bytes(500_000)).bytes()
    begin, before = len(siege.watcher.captured), siege.broadcast_bytes_received(VICTIM)
    with siege.attacker(OUTSIDER) as attacker:
        for scope in ("home", topics.ALL_SITES):
            topic = topics.BROADCAST.format(
                fleet="main",
                scope=scope,
                group=topics.broadcast_group(siege.job, "trainer"),
                sender=OUTSIDER,
                kind=siege.kind,
            )
            attacker.publish(topic, *[filler] * 10)
    assert siege.find_harm() == ""
    received = siege.broadcast_bytes_received(VICTIM) - before
    broadcasts = [
        message
        for message in siege.watcher.captured[begin:]
        if "/cast/" in message.topic and message.topic.endswith(f"/{siege.root}/{siege.kind}")
    ]
    assert received - sum(len(message.payload) for message in broadcasts) < len(filler)
