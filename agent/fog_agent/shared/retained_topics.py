"""The record of what a source has left retained on a broker of the site, by which that can be cleared later.

A worker keeps it beside the source's queue of events. The daemon reads it once the job has ended, because no worker may
be running then, or the broker may be down.
"""

from __future__ import annotations

from contextlib import suppress
from pathlib import Path
from typing import Final

import msgspec
from msgspec import Struct

from fog_agent.shared.state_files import encode_state, read_state
from fog_common.system.durable_files import write_durably
from fog_common.wire.serving.sources import MAX_MACHINES

MAX_RETAINED_MESSAGES: Final = 64 * MAX_MACHINES
"""A connection must be able to queue the statuses and entities of all machines at once."""


class _Stored(Struct):
    job: tuple[str, float] = ("", 0.0)
    entities: dict[str, set[str]] = {}


class RetainedTopics:
    """Raises FormatError if the file is of a later release."""

    def __init__(self, file: Path) -> None:
        self.file = file
        stored = read_state(file, _Stored) or _Stored()
        self.job = stored.job
        """The name and the submission time of the last job that has published them."""
        self.entities = stored.entities
        """For the topic of each status, those that announce its entities to Home Assistant."""
        self._is_saved = True

    def take_over(self, job: tuple[str, float]) -> None:
        self._is_saved &= job == self.job
        self.job = job

    def add(self, topic: str, payload: bytes) -> None:
        """Note a status, or the announcement of an entity."""
        if topic.endswith("/config"):
            self.entities.setdefault(msgspec.json.decode(payload)["state_topic"], set()).add(topic)
        elif topic in self.entities:
            return
        else:
            self.entities[topic] = set()
        self._is_saved = False

    def discard(self, status: str) -> None:
        self._is_saved &= self.entities.pop(status, None) is None

    def topics_of(self, status: str) -> list[str]:
        """Return the topics in the order of clearing. An entity that still existed could not read an empty status."""
        return [*sorted(self.entities.get(status, ())), status]

    def save(self) -> None:
        if not self._is_saved:
            with suppress(OSError):  # a full disk must not stop the events
                self.file.parent.mkdir(parents=True, exist_ok=True)
                write_durably(self.file, encode_state(_Stored(self.job, self.entities)))
                self._is_saved = True


def record_file(state_dir: Path, broker: str, model: str, source: str) -> Path:
    return state_dir / "events" / broker / model / f"{source}.json"
