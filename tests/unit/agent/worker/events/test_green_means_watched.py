"""Home Assistant and the Node-RED flow say OK only of machines that are wholly watched."""

from __future__ import annotations

import json
import shutil
import subprocess

import pytest
from jinja2 import StrictUndefined
from jinja2.sandbox import ImmutableSandboxedEnvironment

from fog_agent.sources.base import MachineHealth
from fog_agent.worker.events.discovery import discovery_messages
from fog_agent.worker.events.messages import Topics
from fog_agent.worker.events.status import Condition, status_payload
from support.events import answer
from support.source import ROOT
from support.watched_fleet import PUMP_MODEL

TOPICS = Topics(publish_under="a", discovery_prefix="ha", fleet="f", node="n", model="m", source="s")
NORMAL, ANOMALY = {"anomaly": False, "cause": "", "learned": True}, {"anomaly": True, "cause": "flow", "learned": True}
PROVISIONAL, PARTIAL, UNLEARNED = {"provisional": True}, {"partial": True}, {"learned": False}
SLOW = ANOMALY | {"reason": "slow", "alarms": 1, "ratio": 0.7}
SIGNALS = [
    ([NORMAL], "ok"),
    ([NORMAL | {"learned": None}], "ok"),
    ([NORMAL, NORMAL | {"silenced": True}], "ok"),
    ([NORMAL | PROVISIONAL], "unknown"),
    ([ANOMALY | PROVISIONAL], "unknown"),
    ([ANOMALY | PROVISIONAL | PARTIAL], "unknown"),
    ([NORMAL | PARTIAL], "unknown"),
    ([NORMAL | UNLEARNED], "unknown"),
    ([SLOW, NORMAL], "alarm"),
    ([ANOMALY | PARTIAL], "alarm"),
    ([ANOMALY | UNLEARNED], "alarm"),
    ([NORMAL | PARTIAL, NORMAL], "unknown"),
    ([NORMAL | UNLEARNED, *[NORMAL] * 60], "unknown"),
    ([None, NORMAL], "unknown"),
    ([ANOMALY, ANOMALY | PROVISIONAL, NORMAL], "alarm"),
]
"""The answer of each machine, oldest first. One with None is live, but has no lasting answer yet."""
RUNNER = """
const [code, stories] = JSON.parse(require("fs").readFileSync(0));
const step = new Function("msg", "context", "env", "node", code);
for (const messages of stories) {
    const context = new Map();
    for (const [topic, payload] of messages) step({ topic, payload }, context, new Map([["MIN_ALARM_S", 60]]), { status() {} });
    console.log(context.get("signal"));
}
"""


def status(answers):
    current = {str(n): answer(n)._replace(fields={"series": str(n), **each}) for n, each in enumerate(answers) if each}
    machines = {str(n): MachineHealth("live") for n in range(len(answers))}
    return json.loads(status_payload(TOPICS, Condition("live", "", 1), 0.0, current, machines=machines))


def rendered(entity, key, answers):
    (config,) = (text for topic, text in discovery_messages(TOPICS, PUMP_MODEL, {}).items() if f"/{entity}/" in topic)
    template = ImmutableSandboxedEnvironment(undefined=StrictUndefined).from_string(json.loads(config)[key])
    return template.render(value_json=status(answers))


@pytest.mark.parametrize(("answers", "signal"), SIGNALS)
def test_the_entities_of_home_assistant(answers, signal):
    states = [rendered(entity, "value_template", answers) for entity in ("anomaly", "cause")]
    assert states == {"ok": ["OFF", "-"], "alarm": ["ON", "flow"], "unknown": ["None", "None"]}[signal]


def test_the_reason_of_an_alarm_has_an_entity_although_the_status_has_a_reason_of_its_own():
    answers = [NORMAL | {"reason": None}, SLOW, NORMAL | PARTIAL]
    assert [rendered("reason", "value_template", [each]) for each in answers] == ["-", "slow", "None"]


@pytest.mark.parametrize("flag", ["provisional", "partial", "silenced"])
def test_the_attributes_tell_an_automation_why(flag):
    attributes = json.loads(rendered("anomaly", "json_attributes_template", [ANOMALY | {flag: True}]))
    assert attributes == {"provisional": False, "partial": False, "silenced": False} | {flag: True}


@pytest.mark.skipif(not shutil.which("node"), reason="Node.js is not installed")
def test_the_signal_of_the_flow():
    flow = json.loads((ROOT / "examples/node-red/flow.json").read_text())
    (code,) = (node["func"] for node in flow if "function judge" in node.get("func", ""))
    normal = ("s/status", status([NORMAL]))
    stories = [([("s/status", status(answers))], signal) for answers, signal in SIGNALS] + [
        ([normal, ("s/events", ANOMALY | PROVISIONAL)], "unknown"),
        ([normal, ("s/events", ANOMALY | PARTIAL)], "alarm"),
        ([normal, ("s/status", "")], "unknown"),  # the status has been cleared
    ]
    messages = json.dumps([code, [story for story, _ in stories]])
    signals = subprocess.check_output(["node", "-e", RUNNER], input=messages, text=True)
    assert signals.split() == [signal for _, signal in stories]
