"""The story of `fogctl demo --sensor`: watch two made-up pumps, correct a false alarm, and get a true one.

The steps are real fogctl commands in child processes, so what is printed is what has run.
"""

from __future__ import annotations

import contextlib
import json
import math
import queue
import shlex
import subprocess
import sys
import time
from collections import deque
from collections.abc import Callable, Iterator, Sequence
from pathlib import Path
from typing import Any, Final

from fog_common.bus.base import BrokerConfig
from fog_common.errors import JobFailed
from fog_common.system.child_process import child_environment
from fog_common.system.die_with_parent import command_tied_to_parent
from fog_common.system.inbox import get_within
from fog_common.wire.api.requests import ListAlarms, ListWatches
from fogctl.show.output import Output
from foglearn.client import Client
from foglearn.demo.plant import ALARM_TOPIC, READINGS_PER_S, Plant, mode_topic
from foglearn.fleet.broker import Broker
from foglearn.fleet.local_fleet import CLOUD_NODE, LocalFleet
from foglearn.settings import Settings

PUMP_BY_NODE: Final = {"agent-1": "pump-1", "agent-2": "pump-2"}
MODEL: Final = "pumps"
LEARN_S: Final = 20
STATE_S: Final = 5.0
"""How long a pump stays in a state, which is two swings of its demand."""
PATIENCE_S: Final = 120.0
"""How long an event or an answer of the coordinator may take on a busy machine."""
POLL_S: Final = 0.1
MAX_EVENTS: Final = 1000


@contextlib.contextmanager
def start_sensor_demo(folder: Path, broker: str, seed: int, notify: Sequence[str], out: Output) -> Iterator[SensorDemo]:
    """Run a fleet and a plant with a broker of its own for the duration of the `with` block."""
    with LocalFleet(
        folder, len(PUMP_BY_NODE), broker=broker, start_agents=False, coordinator_options={"notify": list(notify)}
    ) as fleet:
        assert fleet.broker is not None
        if fleet.broker.fallback_notice:
            out.note(fleet.broker.fallback_notice)
        kind: Any = fleet.broker.kind
        with Broker.start(kind, log=folder / "plant-broker.log") as plant_broker:
            fleet.site_brokers["plant"] = plant_broker  # so that the fleet notices if it ends
            fleet.start_agent(CLOUD_NODE)
            for node, pump in PUMP_BY_NODE.items():
                fleet.start_agent(node, **_agent_options(pump, plant_broker))
            out.note(f"the fleet's broker is {fleet.broker.name}, and the plant's is {plant_broker.name}")
            address = BrokerConfig(host=plant_broker.host, port=plant_broker.port)
            with Plant(address, list(PUMP_BY_NODE.values()), seed) as plant:
                yield SensorDemo(fleet, plant, plant_broker, out)


def _agent_options(pump: str, broker: Broker) -> dict[str, Any]:
    return {
        "sources": {"pump": {"mqtt": {"broker": "plant", "topic": f"hall/{pump}/#", "time": "ts"}}},
        "brokers": {"plant": {"host": broker.host, "port": broker.port, "publish_under": ALARM_TOPIC}},
        "policy": {
            "record": {"sources": ["pump"]},
            "alarms": {"evidence_days": 30},
            "capture": {"labellers": [Settings().user]},
        },
    }


class SensorDemo:
    """Tells the story on a running fleet. Its methods raise JobFailed if a step fails or a process exits."""

    def __init__(self, fleet: LocalFleet, plant: Plant, plant_broker: Broker, out: Output) -> None:
        self.fleet = fleet
        self.plant_broker = plant_broker
        self._plant = plant
        self._out = out
        self._events = deque[dict[str, Any]](maxlen=MAX_EVENTS)
        self._latest: dict[str, dict[str, Any]] = {}
        """The last message of each topic."""

    def tell_story(self) -> dict[str, Any]:
        """Go through all steps, and return the summary for --json."""
        node, pump = next(iter(PUMP_BY_NODE.items()))
        self._show_configuration(node, pump)
        self._learn()
        corrected_after_s = self._correct_an_alarm(node, pump)

        self._heading(f"4. {pump} slows down, and speeds up again. The model now knows both states.")
        for mode in ("normal", "fast"):
            self._set_mode(pump, mode)
            self._let_run()
        self.wait_for(node, "events", f"{pump} alarmed again for what it was taught", anomaly=False)

        self._heading(f"5. The pipe of {pump} clogs, so it gives less flow at a higher pressure.")
        fault_at = self._set_mode(pump, "fault")
        alarm = self.wait_for(node, "events", f"no alarm came for the fault of {pump}", anomaly=True)
        alarm_after_s = time.monotonic() - fault_at

        self._heading("6. The pipe is cleaned.")
        repaired_at = self._set_mode(pump, "normal")
        self.wait_for(node, "events", f"the alarm did not end after the repair of {pump}", anomaly=False)
        normal_after_s = time.monotonic() - repaired_at

        self._heading("7. The sensor falls silent. The status says so, and silence is not taken for normal running.")
        silent_at = self._set_mode(pump, "silent")
        self.wait_for(node, "status", f"the status did not show that {pump} is silent", state="silent")
        silence_after_s = time.monotonic() - silent_at
        self._set_mode(pump, "normal")
        self.wait_for(node, "status", f"the status did not show that {pump} is back", alive=True)
        return {
            "model": MODEL,
            "nodes": len(PUMP_BY_NODE),
            "broker": self.plant_broker.kind,
            "alarm": alarm,
            "corrected_after_s": round(corrected_after_s, 1),
            "alarm_after_s": round(alarm_after_s, 1),
            "normal_after_s": round(normal_after_s, 1),
            "silence_after_s": round(silence_after_s, 1),
            "false_alarms": sum(event.get("anomaly") is True for event in self._events) - 2,  # all but steps 3 and 5
            "events": list(self._events),
        }

    def mode_command(self, pump: str, mode: str) -> str:
        """Return a command that puts a pump into a mode. Unlike mosquitto_pub, it is there wherever foglearn is."""
        arguments = f"'{mode_topic(pump)}', '{mode}', port={self.plant_broker.port}"
        # paho 2.2 logs "Client is not connected" after every such message, although it was sent. Real failures raise.
        return f'python -c "import logging, paho.mqtt.publish as p; logging.disable(); p.single({arguments})"'

    def wait_for(self, node: str, topic_end: str, failure: str, **fields: object) -> dict[str, Any]:
        """Show the messages that arrive until the node's last event or status has these fields, and return that."""
        topic = f"{ALARM_TOPIC}/{node}/{MODEL}/pump"
        deadline = time.monotonic() + PATIENCE_S
        while not fields.items() <= self._latest.get(f"{topic}/{topic_end}", {}).items():
            if time.monotonic() > deadline:
                status = json.dumps(self._latest.get(f"{topic}/status"))
                raise JobFailed(f"{failure} within {PATIENCE_S:.0f} s; the last status was {status}")
            self.show_next_message()
        return self._latest[f"{topic}/{topic_end}"]

    def show_next_message(self, quietly: bool = False) -> None:
        """Wait briefly for a message, and print it if it is an event or a status with a new `state`."""
        self.fleet.check_alive()
        try:
            message = get_within(self._plant.alarm_messages, POLL_S)
            fields = json.loads(message.payload)
        except (queue.Empty, ValueError):  # the user may publish anything on the plant's broker
            return
        if not isinstance(fields, dict):
            return
        is_event = message.topic.endswith("/events")
        if not quietly and (is_event or fields.get("state") != self._latest.get(message.topic, {}).get("state")):
            shown = fields if is_event else {key: fields.get(key) for key in ("alive", "state", "reason")}
            self._out.note(f"  {message.topic} {json.dumps(shown)}")
            if is_event:
                self._events.append(fields)
        self._latest[message.topic] = fields

    def _show_configuration(self, node: str, pump: str) -> None:
        self._heading(
            f"1. Two made-up pumps send rpm, flow, pressure and current as JSON, {READINGS_PER_S} times a second. "
            f"Each has a node, and the agent.yaml of {node} says:"
        )
        for key, value in _agent_options(pump, self.plant_broker).items():
            flow_style = json.dumps(value).replace('"', "")
            self._out.note(f"  {key}: {flow_style}")

    def _client(self) -> Client:
        """Each wait gets a new one, since the time that a client was idle counts as the coordinator's silence."""
        return self.fleet.client_without_timeout(self._out.note)

    def _learn(self) -> None:
        with self._client() as client:
            self.fleet.wait_for_nodes(client, len(PUMP_BY_NODE) + 1, math.inf, self._out.note)
        self._heading(f"2. Watch them. Real pumps are learned for a week, but for these {LEARN_S} s are enough.")
        self._type(f"fogctl watch pump --name {MODEL} --events plant --learn {LEARN_S}s")

        def has_learned() -> bool:
            events = [fields for topic, fields in self._latest.items() if topic.endswith("/events")]
            are_normal = [each.get("anomaly") for each in events] == [False] * len(PUMP_BY_NODE)
            return client.ask(ListWatches(MODEL)).watches[0].state == "watching" and are_normal

        with self._client() as client:
            self._wait_until(has_learned, "the pumps were not learned", quietly=True)
        self._out.note("Both pumps are learned. A change that lasts for 2 s is an event on the plant's broker:")
        self._out.note(f"$ mosquitto_sub -p {self.plant_broker.port} -v -t '{ALARM_TOPIC}/#'")

    def _correct_an_alarm(self, node: str, pump: str) -> float:
        """Return the seconds from the verdict to the end of the alarm."""
        self._heading(f"3. {pump} runs faster than ever before. That alarms, until you say that it is normal.")
        self._set_mode(pump, "fast")
        self.wait_for(node, "events", f"no alarm came for the new speed of {pump}", anomaly=True)
        self._let_run()

        def numbers() -> list[int]:
            return [each.number for each in client.ask(ListAlarms(machine=node)).alarms if not each.provisional]

        with self._client() as client:
            self._wait_until(lambda: bool(numbers()), f"the alarm of {pump} was not listed")
            number = numbers()[0]
        self._type("fogctl alarms list")
        closed_at = time.monotonic()
        self._type(f"fogctl alarms close {number} --normal")
        self.wait_for(node, "events", f"the verdict did not end the alarm of {pump}", anomaly=False)
        return time.monotonic() - closed_at

    def _let_run(self) -> None:
        until = time.monotonic() + STATE_S
        while time.monotonic() < until:
            self.show_next_message()

    def _wait_until(self, is_done: Callable[[], bool], failure: str, quietly: bool = False) -> None:
        deadline = time.monotonic() + PATIENCE_S
        while not (is_done() and self._plant.alarm_messages.empty()):
            if time.monotonic() > deadline:
                raise JobFailed(f"{failure} within {PATIENCE_S:.0f} s")
            self.show_next_message(quietly)

    def _heading(self, text: str) -> None:
        self._out.note("")
        self._out.note(text)

    def _set_mode(self, pump: str, mode: str) -> float:
        self._out.note(f"$ {self.mode_command(pump, mode)}")
        self._plant.set_mode(pump, mode)
        return time.monotonic()

    def _type(self, line: str) -> None:
        """Run a fogctl command against the demo's fleet, whatever the user's own settings are, and show its output."""
        self._out.note(f"$ {line}")
        folder = self.fleet.folder
        broker = self.fleet.broker_config
        settings_file = folder / "fogctl.yaml"
        settings_file.write_text(json.dumps({"broker": {"host": broker.host, "port": broker.port}}), encoding="utf-8")
        environment = child_environment(PYTHONUNBUFFERED="1", PYTHONIOENCODING="utf-8")
        environment = {name: value for name, value in environment.items() if not name.startswith("FOGLEARN_")}
        arguments = [*shlex.split(line)[1:], "--config", str(settings_file), "--timeout", str(PATIENCE_S)]
        command = command_tied_to_parent(sys.executable, "-c", "from fogctl.app import main; main()", *arguments)
        log = folder / "command.log"
        with log.open("wb") as sink:
            process = subprocess.Popen(
                command, cwd=folder, env=environment, stdin=subprocess.DEVNULL, stdout=sink, stderr=sink
            )
        try:
            lines = self._show_output(process, log)
        finally:
            process.kill()
            process.wait()
        if process.returncode:
            reason = lines[-1].removeprefix("error: ") if lines else f"exit code {process.returncode}"
            raise JobFailed(f"`{line}` failed: {reason}")

    def _show_output(self, process: subprocess.Popen[bytes], log: Path) -> list[str]:
        """Print the lines that the process writes to its log until it exits, and return them."""
        read_count = 0
        while True:
            has_exited = process.poll() is not None
            *lines, _unfinished = log.read_text(encoding="utf-8", errors="replace").split("\n")
            for line in lines[read_count:]:
                self._out.note(f"  {line}".rstrip())
            read_count = len(lines)
            if has_exited:
                return lines
            self.fleet.check_alive()
            time.sleep(POLL_S)
