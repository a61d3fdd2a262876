"""Labelling on a sealed fleet of real processes, with a tap on its broker."""

import contextlib

import numpy as np
import pytest
from PIL import Image

from fog_common.wire.api.requests import ReadAudit, ReadJob
from fog_common.wire.control import messages
from fog_common.wire.data.examples import ExampleLabel
from foglearn import connection
from foglearn.fleet.broker import find_mosquitto
from foglearn.fleet.local_fleet import LocalFleet
from foglearn.job_polling import poll
from foglearn.labelling import Labeller
from support.broker import require_program
from support.taps import record_traffic

COLOURS = {"crimson": (200, 30, 30), "emerald": (30, 200, 30)}
TRAINING = {
    "method": {"name": "fedavg"},
    "model": {"name": "mlp", "hidden": [4], "classes": 2, "input_shape": [3, 8, 8]},
    "data": {"name": "parts", "local": True, "image": {"size": 8}},
    "train": {"rounds": 1},
    "evaluation": {"where": "federated"},
}
CAPTURE = {"models": ["parts"], "rows_per_minute": 10_000, "labellers": ["operator"]}
POLICIES = {
    "agent-1": {"capture": CAPTURE},
    "agent-2": {"capture": CAPTURE | {"labellers": ["anna"]}},
    "agent-3": {"capture": CAPTURE, "privacy_budgets": {"gate": {"epsilon": 8}}},
}


def photograph(folder, colour, count):
    folder.mkdir(parents=True, exist_ok=True)
    for number, noise in enumerate(np.random.default_rng(0).integers(-25, 25, (count, 8, 8, 3))):
        Image.fromarray((noise + COLOURS[colour]).astype(np.uint8)).save(folder / f"canary-{number}.png")


def complete(ask):
    """Repeat a call until no node's answer is on its way, and return the results of all calls."""
    results = [ask()]
    while any(node.waiting for node in results[-1].nodes):
        results.append(ask())
    return results


@pytest.mark.slow
def test_only_a_node_that_permits_it_sends_examples_and_the_broker_can_read_none(tmp_path):
    require_program("mosquitto", find_mosquitto())
    for colour in COLOURS:
        photograph(tmp_path / "parts" / colour, colour, 15)
    with LocalFleet(tmp_path / "fleet", 3, broker="mosquitto", sealed=True, start_agents=False) as fleet:
        fleet.start_agent("cloud-1")
        for node, policy in POLICIES.items():
            (tmp_path / node).mkdir()
            datasets = {"parts": str(tmp_path / "parts")} if node == "agent-1" else {}
            fleet.start_agent(
                node, datasets=datasets, sources={"gate": {"folder": str(tmp_path / node)}}, policy=policy
            )
        with fleet.client(120.0) as client:
            fleet.wait_for_nodes(client, 4)
            api = connection.Fleet(client, contextlib.ExitStack())
            api.submit(TRAINING, name="parts").wait()
            api.serve("parts", sources="gate")

            def wait_for_nodes(condition):
                poll(client, ReadJob("serve-parts"), lambda job: sum(map(condition, job.serving.nodes)) == 3)

            wait_for_nodes(lambda node: [source.state for source in node.sources] == ["live"])
            for node in POLICIES:
                photograph(tmp_path / node, "crimson", 3)
            wait_for_nodes(lambda node: bool(node.capture and node.capture.rows == 3))
            labeller = Labeller()
            with record_traffic(fleet.broker_config) as traffic:
                lists = complete(lambda: labeller.examples(client, "parts"))
                example = next(example for listed in lists for example in listed.examples)
                wrong = next(colour for colour in COLOURS if colour != example.guess)
                assert labeller.label(client, "parts", "agent-1", [ExampleLabel(example.key, wrong)]).problems == {}
                mistakes = complete(lambda: labeller.examples(client, "parts", mistakes=True))
                shown, unnamed, budgeted = complete(lambda: labeller.events(client, "parts"))[-1].nodes
            audited = {(entry.verb, entry.what) for entry in client.ask(ReadAudit()).entries if entry.outcome == "done"}
    assert {example.node for listed in lists for example in listed.examples} == {"agent-1"}
    assert {(each.key, each.label) for listed in mistakes for each in listed.examples} == {(example.key, wrong)}
    assert {event.values["file"] for event in shown.events} == {f"canary-{number}.png" for number in range(3)}
    assert "policy.capture.labellers" in unnamed.problem and "privacy budget" in budgeted.problem
    assert {(verb, "parts on agent-1") for verb in ("examples.list", "examples.label", "events.recent")} <= audited
    answers = [messages.decode(each.payload) for each in traffic if b"ExampleAnswer" in each.payload]
    assert {answer.node for answer in answers} == set(POLICIES)
    assert {answer.node for answer in answers if answer.content} == {"agent-1"}
    for secret in (example.jpeg[-30:], b"JFIF", example.key.encode(), b"canary", b"crimson", b"emerald"):
        assert not any(secret in each.payload for each in traffic), secret
