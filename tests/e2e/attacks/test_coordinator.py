"""Forged messages from nodes, aimed at the coordinator, the broker and the operator's terminal."""

from __future__ import annotations

import math
import re
import time
from pathlib import Path
from typing import Any

import pytest
from bench.attacks.forging import decode_message, pack
from bench.attacks.harness import TIMEOUT_S, AttackHarness
from bench.attacks.mutation import edge_variants

from fog_common.errors import FogError
from fog_common.wire import topics
from fog_testkit.fleets.guarded import CLOUD_NODE, MEMBER, OUTSIDER, SPARE_CLOUD_NODE
from foglearn.fleet.broker import find_mosquitto
from support.broker import require_program
from support.cli import run
from support.few import tiered_cases

FALSE_PROFILE = {
    "tier": "cloud",
    "site": "cloud",
    "flops": 1e300,
    "op_s": 0.0,
    "rtt_s": -1.0,
    "bandwidth_bytes_s": 1e300,
    "memory_free_bytes": 1 << 50,
}


@pytest.mark.slow
@pytest.mark.parametrize("what", tiered_cases(["Heartbeat", "Announce", "infinite gauges"], 1, 1))
def test_extreme_values_from_a_node_do_not_crash_the_coordinator(siege: AttackHarness, what: str):
    """C2. Each number that a node reports takes each extreme value in turn. Afterwards a job can be placed, and the
    journal can be read again.
    """
    with siege.attacker(OUTSIDER) as attacker:
        siege.announce_fake_node(attacker)
        identity = {"node": OUTSIDER, "nonce": "forged"}
        if what == "infinite gauges":  # they stay until a job is placed
            heartbeat = siege.recorded_control_message(CLOUD_NODE, "Heartbeat")
            siege.send_to_coordinator(
                attacker, heartbeat | identity | {"workers": [], "gauges": dict.fromkeys(heartbeat["gauges"], math.inf)}
            )
        else:
            siege.send_to_coordinator(
                attacker,
                *(changed | identity for changed in edge_variants(siege.recorded_control_message(CLOUD_NODE, what))),
            )
        siege.client.request(
            "job.plan", spec=siege.fleet.job(name="planned", nodes={})
        )  # looks at all nodes, the stranger as well
        assert siege.find_harm() == ""
        assert siege.finish()["state"] == "finished"
        assert siege.wait_for_end(siege.submit(train={"rounds": 2}))["state"] == "finished"
    siege.fleet.kill("coordinator")
    siege.fleet.start_coordinator()
    siege.fleet.wait_for_nodes(siege.client, 4)


@pytest.mark.slow
def test_extreme_counters_from_a_member_do_not_stop_the_job_history(siege: AttackHarness):
    """C2, from a node that has a worker of the job: sums that only grow, each kept for ever under an incarnation of its
    own.

    The coordinator ignores a heartbeat with less uptime than the node's last one. So the forgeries claim the most,
    which shuts out the node's real agent, and rounds need a quorum to close without it.
    """
    siege.start_job({"stragglers": {"quorum": 0.7}})
    with siege.attacker() as attacker:
        heartbeat = siege.recorded_control_message(MEMBER, "Heartbeat") | {"uptime_s": float(1 << 53)}
        (worker,) = heartbeat["workers"]
        siege.send_to_coordinator(attacker, *edge_variants(heartbeat))
        for more, number in enumerate((1 << 53, (1 << 64) - 1), 1):
            sums = {name: dict.fromkeys(worker[name], number) for name in ("sent", "received")}
            siege.send_to_coordinator(
                attacker, heartbeat | {"workers": [worker | sums | {"incarnation": worker["incarnation"] + more}]}
            )
    (believed,) = siege.client.request("node.show", node=MEMBER)["workers"]
    assert (believed["job"], believed["incarnation"]) == (siege.job, worker["incarnation"] + 1)
    assert siege.find_harm(ignored_node=MEMBER) == ""


@pytest.mark.slow
def test_a_node_that_claims_another_tier_gets_no_task_of_that_tier(tmp_path: Path):
    """C4. A stranger calls itself a large cloud node; the server of a drained node goes to the one that is."""
    require_program("mosquitto", find_mosquitto())
    with AttackHarness(tmp_path, spare=True) as siege, siege.attacker(OUTSIDER) as attacker:
        siege.announce_fake_node(attacker, **FALSE_PROFILE)
        siege.client.request("node.drain", node=siege.root)
        deadline = time.monotonic() + TIMEOUT_S
        while not any(
            task["role"] == "server" and task["live"] and task["node"] != siege.root for task in siege.status()["tasks"]
        ):
            assignments = [
                message
                for message in siege.watcher.captured
                if f"/{OUTSIDER}/coordinator/ctl" in message.topic and decode_message(message.payload).get("jobs")
            ]
            assert not assignments, "the coordinator gave the stranger a task"
            assert time.monotonic() < deadline, siege.status()["line"]
            time.sleep(0.05)
        other = SPARE_CLOUD_NODE if siege.root == CLOUD_NODE else CLOUD_NODE
        assert siege.task_on(other)["role"] == "server"


@pytest.mark.slow
@pytest.mark.parametrize("history", tiered_cases(["invented", "none"], 1, 1))
def test_a_forged_result_does_not_finish_a_job(siege: AttackHarness, history: str):
    """C4, from the very node that runs the server: 'finished, all rounds, accuracy 1.0'."""
    status = siege.status()
    root = next(task for task in status["tasks"] if task["role"] == "server")
    weights = siege.recorded_frame(CLOUD_NODE, "Round")
    record = {
        "round": status["rounds"],
        "closed_at": 1.0,
        "updates": 3,
        "examples": 33,
        "numbers": {"accuracy": 1.0},
        "slots": b"\x07",
    }
    body = {
        "type": "Result",
        "job": siege.job,
        "task": root["task"],
        "numbers": {"accuracy": 1.0},
        "refs": {"weights": weights.body["weights"]},
        "history": [record] if history == "invented" else [],
    }
    message = siege.forge_frame(
        CLOUD_NODE, body, sender=root["task"], to="@coordinator", manifest=weights["manifest"], inline=weights["inline"]
    )
    with siege.attacker(CLOUD_NODE) as attacker:
        attacker.publish(siege.inbox_topic("coordinator", CLOUD_NODE), message.bytes())
    siege.job_is_over = True  # the coordinator may well end a job whose server lies
    deadline = time.monotonic() + TIMEOUT_S
    while (now := siege.status())["state"] == "running" and not status["round"] + 5 <= now["round"] < status["rounds"]:
        assert time.monotonic() < deadline, now["line"]
        time.sleep(0.05)
    assert now["state"] != "finished"


def test_connecting_with_a_guessed_client_id_disconnects_nobody(siege: AttackHarness):
    """H2. Ids that can be guessed belong to nobody; someone who learns a real one disturbs its owner only while using
    it.
    """
    incarnation = siege.task_on("nb")["incarnation"]
    for guess in ("main_coordinator", "coordinator", "nb_agent", "nb", f"nb-{siege.job}-{incarnation}"):
        siege.fleet.login(OUTSIDER, guess).close()
    assert siege.find_harm() == ""


@pytest.mark.slow
def test_the_coordinator_reconnects_quickly_after_its_client_id_was_taken(siege: AttackHarness):
    """H2, with the true id, read from the broker's log each time the coordinator has reconnected."""
    for _ in range(4):  # a wait that doubled each time would be longer than the timeout below by now
        ids = re.findall(r"as (\S+) \(.*u'coordinator'", siege.fleet.log("broker"))
        siege.fleet.login(OUTSIDER, ids[-1]).close()
        deadline = time.monotonic() + 30
        while siege.fleet.log("broker").count("u'coordinator'") == len(ids):
            assert time.monotonic() < deadline, "the coordinator stays away for long"
            time.sleep(0.05)
    siege.take_baseline()
    assert siege.find_harm() == ""


def test_control_characters_from_a_node_reach_no_output_or_log(
    siege: AttackHarness, capsys: pytest.CaptureFixture[str]
):
    """M. Escape sequences and line breaks in every text that a node reports about itself."""
    control_text = "x\x1b]0;owned\x07\x1b[2J\nFORGED line\r\x9b31m\u202e"
    texts = {name: control_text for name in ("arch", "python", "version", "energy_source")}
    with siege.attacker(OUTSIDER) as attacker:
        siege.announce_fake_node(
            attacker,
            **texts,
            libraries={control_text: control_text},
            datasets=[control_text],
            contents=[{"name": control_text, "problem": control_text, "notes": [control_text]}],
        )
        worker = siege.recorded_control_message(MEMBER, "Heartbeat")["workers"][0] | {
            "problems": [control_text],
            "phase": "refused",
        }
        siege.send_to_coordinator(
            attacker,
            siege.recorded_control_message(MEMBER, "Heartbeat")
            | {"node": OUTSIDER, "nonce": "forged", "workers": [worker]},
        )
        attacker.publish(siege.inbox_topic("coordinator", OUTSIDER, "ctl"), pack({"type": control_text}))
        config = str(siege.fleet.lan / "fogctl-operator.yaml")
        outputs = [
            run(capsys, *words, "--config", config)
            for words in (("node", "list"), ("node", "show", OUTSIDER), ("job", "logs", siege.job))
        ]
    shown = "".join(out + error for _, out, error in outputs) + "".join(
        siege.fleet.log(name) for name in siege.fleet.processes
    )
    assert OUTSIDER in shown
    assert not re.findall(r"[^\n]*[\x00-\x08\x0b-\x1f\x7f-\x9f\u202e][^\n]*|^FORGED.*", shown, re.MULTILINE)
    assert siege.find_harm() == ""


@pytest.mark.parametrize("depth", tiered_cases([800, 60, 200], 1, 1))
def test_a_deeply_nested_job_file_is_refused(siege: AttackHarness, depth: int):
    """M. The operator gets an error, and the coordinator keeps running."""
    spec: Any = 1
    for _ in range(depth):
        spec = {"model": spec}
    request = pack({"type": "Request", "id": "deep", "verb": "job.submit", "arguments": {"spec": spec}})
    topic = topics.REQUEST.format(fleet="main", sender="operator", kind="request~deep")
    siege.client.publish(topic, request)
    with pytest.raises(FogError) as refused:
        siege.client.request("job.submit", spec={"name": "deep", "model": spec})
    assert refused.value.exit_code == 2, refused.value
    assert siege.find_harm() == ""


@pytest.mark.slow
def test_the_broker_limits_queued_messages_for_an_offline_client(siege: AttackHarness):
    """M. The broker keeps them for a client that has left a session behind."""
    with siege.attacker(OUTSIDER) as attacker:
        siege.fleet.login(
            OUTSIDER, "attacker-away", f"fog/v1/main/to/+/{OUTSIDER}/+/+", persistent_session=True
        ).close()
        attacker.publish(
            topics.CROSS_SITE.format(fleet="main", site="home", node=OUTSIDER, sender=OUTSIDER, kind="ctl"),
            *[bytes(60_000)] * 3000,
        )
    assert siege.find_harm() == ""


@pytest.mark.slow
def test_a_job_survives_the_restart_of_a_broker_full_of_retained_messages(siege: AttackHarness):
    """M. mosquitto cannot limit them; its service ends it at a limit of memory, and the fleet needs nothing that it
    kept.
    """
    with siege.attacker(OUTSIDER) as attacker:
        for number in range(100):
            topic = topics.CROSS_SITE.format(fleet="main", site="home", node=f"x{number}", sender=OUTSIDER, kind="ctl")
            attacker.publish(topic, bytes(1_500_000), retain=True)
    assert any("broker has grown" in line for line in siege.find_process_harm())
    siege.restart_broker()
    assert siege.find_harm() == ""
