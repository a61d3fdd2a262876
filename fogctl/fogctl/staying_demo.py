"""A demo that stays up for the user's own commands: what its nodes offer, how to reach it, and the events it prints.

All nodes capture what they serve, and let the demo's operator label it. The first also has a folder that stands in for
a camera, and topics that stand in for sensors.
"""

from __future__ import annotations

import contextlib
import queue
import shlex
from collections.abc import Callable, Mapping, Sequence
from pathlib import Path
from typing import Any, Final

from fog_common.bus.base import BusEvent, Received
from fog_common.bus.mqtt import MqttBus
from fog_common.system.inbox import get_within
from fog_common.wire.text import format_list, printable
from fogctl.show.output import Output
from foglearn.demo.own_data import share_among
from foglearn.demo.plant import ALARM_TOPIC
from foglearn.demo.state_folder import EarlierDemo
from foglearn.fleet.local_fleet import LocalFleet
from foglearn.settings import Settings

SENSOR_TOPIC: Final = "hall/sensor"
MACHINES_TOPIC: Final = "hall/{machine}/data"
CAPTURED_PER_MINUTE: Final = 6000
"""So many that a folder of photos, copied at once, is kept whole."""
MAX_EVENT_CHARACTERS: Final = 1000
CHECK_EVERY_S: Final = 0.5


def datasets_by_node(
    fleet: LocalFleet, earlier: EarlierDemo, own_paths: Mapping[str, Path]
) -> dict[str, dict[str, str]]:
    """Return each node's paths by name. One of `own_paths` replaces the earlier demo's data set of that name."""
    datasets = {
        node: {name: path for name, path in earlier.datasets.get(node, {}).items() if name not in own_paths}
        for node in fleet.agents
    }
    for name, path in own_paths.items():
        for node, share in share_among(fleet.agents, path, fleet.folder / "data" / name).items():
            datasets[node][name] = str(share)
    return datasets


def dataset_lines(datasets: Mapping[str, Mapping[str, str]]) -> list[str]:
    names = sorted({name for paths in datasets.values() for name in paths})
    return [f"{name} is on {format_list([node for node in datasets if name in datasets[node]])}" for name in names]


def start_agents(fleet: LocalFleet, datasets: Mapping[str, Mapping[str, str]]) -> None:
    """Start the agents of a fleet that was made with `start_agents=False`. `datasets` has each node's paths by name."""
    capture = {"models": ["*"], "labellers": [Settings().user], "rows_per_minute": CAPTURED_PER_MINUTE}
    for node in fleet.tiers_and_sites():
        options: dict[str, Any] = {
            "policy": {"capture": capture, "alarms": {"evidence_days": 30}},
            "datasets": datasets.get(node, {}),
        }
        if node == fleet.agents[0]:
            _camera_folder(fleet).mkdir(exist_ok=True)
            broker = fleet.broker_config
            options["brokers"] = {"plant": {"host": broker.host, "port": broker.port, "publish_under": ALARM_TOPIC}}
            options["sources"] = {
                "camera": {"folder": str(_camera_folder(fleet))},
                "sensor": {"mqtt": {"broker": "plant", "topic": f"{SENSOR_TOPIC}/#"}},
                "pumps": {"mqtt": {"broker": "plant", "topic": MACHINES_TOPIC}},
            }
            options["policy"]["record"] = {"sources": list(options["sources"])}
        fleet.start_agent(node, **options)


def outlive_agents(fleet: LocalFleet, out: Output) -> None:
    """From now on, report an agent that has stopped instead of ending the demo."""

    def report(node: str, reason: str) -> None:
        out.note(f"{node} has stopped ({reason}), and the fleet goes on without it; to bring it back:")
        out.note(f"  fog-agent run --config {shlex.quote(str(fleet.folder / f'{node}.yaml'))}")

    fleet.on_agent_exit = report


def welcome_lines(fleet: LocalFleet, next_commands: Sequence[str], keeps_state: bool) -> list[str]:
    """Return the lines that tell the user how to work with the fleet."""
    last_node = fleet.agents[-1]
    lines = [
        "the fleet runs until Ctrl-C; in another terminal:",
        f"  export FOGLEARN_BROKER={fleet.broker_config.address_text}",
        *(f"  {command}" for command in next_commands),
        f"{fleet.agents[0]} has three sources, and their events for `--events plant` appear here:",
        f"  camera: photos that you copy to {_camera_folder(fleet)}",
        f"  sensor: JSON readings that you publish on {SENSOR_TOPIC} of that broker",
        f"  pumps: the same for several machines of any one kind, on {MACHINES_TOPIC.format(machine='NAME')}",
    ]
    if last_node in fleet.processes:
        lines.append(f"to see {last_node} fail: kill {fleet.processes[last_node].pid}")
    if not keeps_state:
        lines.append("Ctrl-C deletes the models, unless you have given verdicts or labels; --state FOLDER keeps them")
    return [
        *lines,
        "to submit your own training code there, also:",
        f"  export FOGLEARN_SIGNING_KEY={shlex.quote(str(fleet.signing_key))}",
    ]


def show_events_for_ever(fleet: LocalFleet, out: Output, welcome: Callable[[], None]) -> None:
    """Print the events of served models. Raises JobFailed if the broker or the coordinator exits.

    `welcome` invites Ctrl-C, so it is called last: a thread whose start is interrupted cannot be joined.
    """
    messages = queue.SimpleQueue[Received]()

    def on_event(event: BusEvent) -> None:
        if isinstance(event, Received) and event.topic.endswith("/events"):
            messages.put(event)

    bus = MqttBus(fleet.broker_config, "demo-events", on_event)
    bus.subscribe(f"{ALARM_TOPIC}/#", qos=1)
    with contextlib.closing(bus):
        bus.start()
        welcome()
        while True:
            fleet.check_alive()
            with contextlib.suppress(queue.Empty):
                message = get_within(messages, CHECK_EVERY_S)
                text = f"{message.topic} {bytes(message.payload).decode(errors='replace')}"
                out.note(printable(text, MAX_EVENT_CHARACTERS))


def _camera_folder(fleet: LocalFleet) -> Path:
    return fleet.folder / "camera"
