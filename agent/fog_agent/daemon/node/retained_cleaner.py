"""Clears the statuses and the entities of Home Assistant that a serving job has left on a site's broker when it ends.

Only the coordinator's notice of the end counts. A job that is paused, or withdrawn from this node, keeps its entities.
"""

from __future__ import annotations

import logging
import queue
import threading
from collections.abc import Collection, Iterable, Mapping
from contextlib import suppress
from pathlib import Path
from typing import Final, NamedTuple

import msgspec

from fog_agent.daemon.supervised_job import SupervisedJob
from fog_agent.shared.retained_topics import MAX_RETAINED_MESSAGES, RetainedTopics, record_file
from fog_agent.shared.source_config import SiteBroker
from fog_common.bus.base import BusEvent, Connected, Received
from fog_common.bus.mqtt import MqttBus
from fog_common.errors import FogError
from fog_common.system.threads import start_thread
from fog_common.wire.control.retained_jobs import JobEnd

log = logging.getLogger(__name__)

GRACE_S: Final = 2.0
"""A watch whose options change has its next job by then, which takes the entities over."""
RETRY_S: Final = 30.0
LISTEN_S: Final = 1.0
"""The retained statuses come within this time of a subscription."""
TIMEOUT_S: Final = 20.0


class _Jobs(NamedTuple):
    ended: frozenset[tuple[str, float]] = frozenset()
    """By name and submission time, those whose workers have exited."""
    files_in_use: frozenset[Path] = frozenset()


class RetainedCleaner:
    """Works in a thread of its own, which exists only while something may be left to clear."""

    def __init__(self, node: str, brokers: Mapping[str, SiteBroker], state_dir: Path) -> None:
        self._node = node
        self._brokers = {name: broker for name, broker in brokers.items() if broker.publish_under}
        self._state_dir = state_dir
        self._jobs = _Jobs()
        self._is_outdated = threading.Event()

    def follow(self, ends: Iterable[JobEnd], supervised: Collection[SupervisedJob]) -> None:
        if not self._brokers:
            return
        running = {(each.job, each.submitted_at) for each in supervised if each.running}
        jobs = _Jobs(
            frozenset((end.job, end.submitted_at) for end in ends) - running,
            frozenset(file for each in supervised for file in self._files_of(each)),
        )
        if jobs != self._jobs:
            self._is_outdated.set()
            self._jobs, self._is_outdated = jobs, threading.Event()
            start_thread("retained", self._run, jobs, self._is_outdated)

    def _files_of(self, job: SupervisedJob) -> list[Path]:
        if job.desired is None or job.desired.deployment is None:
            return []
        method, model = job.desired.spec.get("method"), job.desired.deployment.model
        if not isinstance(method, dict) or not isinstance(sources := method.get("sources"), list | tuple):
            return []
        return [record_file(self._state_dir, str(method.get("events")), model, source) for source in sources]

    def _run(self, jobs: _Jobs, is_outdated: threading.Event) -> None:
        wait_s = GRACE_S
        while not is_outdated.wait(wait_s):
            wait_s, is_done = RETRY_S, True
            for name, broker in self._brokers.items():
                for file in {*self._state_dir.glob(str(record_file(Path(), name, "*", "*")))} - jobs.files_in_use:
                    try:
                        if (retained := RetainedTopics(file)).job in jobs.ended:
                            self._clear(broker, retained, is_outdated)
                    except (FogError, OSError, queue.Empty) as error:
                        log.debug("retained topics are not cleared yet path=%s error=%r", file, error)
                        is_done = False
            if is_done:
                return

    def _clear(self, broker: SiteBroker, retained: RetainedTopics, is_outdated: threading.Event) -> None:
        """Raise queue.Empty if the broker does not answer. A topic that it refuses is given up."""
        connections, taken_over = queue.SimpleQueue[Connected](), set[str]()

        def on_event(event: BusEvent) -> None:
            if isinstance(event, Connected):
                connections.put(event)
            elif isinstance(event, Received) and self._is_anothers(event):
                taken_over.add(event.topic)

        bus = MqttBus(broker.connection(), f"clear-{self._node}", on_event, max_control_messages=MAX_RETAINED_MESSAGES)
        if of_machines := [each for each in retained.entities if each.startswith(f"{broker.publish_under}/machines/")]:
            bus.subscribe(*of_machines, qos=1)
        bus.start()
        try:
            connections.get(timeout=TIMEOUT_S)
            if is_outdated.wait(LISTEN_S if of_machines else 0.0):
                return
            pubacks = queue.SimpleQueue[str | None]()
            topics = [
                topic for each in retained.entities if each not in taken_over for topic in retained.topics_of(each)
            ]
            for topic in topics:
                bus.publish_confirmed(topic, b"", pubacks.put, retain=True)
            for _ in topics:
                pubacks.get(timeout=TIMEOUT_S)
            if not is_outdated.is_set():
                retained.file.unlink()
        finally:
            bus.close()

    def _is_anothers(self, status: Received) -> bool:
        """Whether another node has taken the machine over, as it may have while this one was away."""
        with suppress(msgspec.MsgspecError, UnicodeError, RecursionError):
            return bool(msgspec.json.decode(status.payload, type=dict).get("node", self._node) != self._node)
        return False
