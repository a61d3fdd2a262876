"""A node that records without threads or processes. Its sources replay what a test gives them, on a virtual clock."""

from __future__ import annotations

import math
import subprocess
from collections.abc import Iterable, Iterator, Sequence
from itertools import count
from pathlib import Path
from typing import Any

import msgspec

from fog_agent.daemon.recording.datasets import RecordedDatasets, find_recorded_datasets
from fog_agent.daemon.recording.manager import RecordingManager
from fog_agent.daemon.recording.recorder import Recorder, RecorderSetup
from fog_agent.shared.config import AgentConfig
from fog_agent.sources.base import Photo, Reading
from fog_common.wire.data.recordings import RecordingAnswer, RecordingOrder, RecordingQuery, RecordingState
from fog_common.wire.serving.sources import SourceHealth

START = 1_800_000_000.0
SOURCES = {
    "pump": {"mqtt": {"broker": "plant", "topic": "pump/#"}},
    "fan": {"mqtt": {"broker": "plant", "topic": "fan/#"}},
    "belt": {"video": "belt.mp4"},
    "drop": {"folder": "photos"},
}
_tokens = count()


def waves(start: float = START, size: float = 1.0) -> Iterator[Reading]:
    """Yield a reading a second, as a Zigbee sensor sends them."""
    for second in count():
        values = {"x": size * math.sin(second), "y": size * math.cos(second), "state": 1.0, "mode": "auto"}
        yield Reading(start + second, values | {"linkquality": 80.0 + second % 3})


class ReplayedSource:
    """Delivers one item a second. None stands for a second of an outage."""

    def __init__(self, items: Iterable[Reading | Photo | None]) -> None:
        self.now = 0.0
        self._items = iter(items)
        self._is_silent = False

    def read(self, timeout_s: float) -> Sequence[Reading | Photo]:
        self.now += 1
        item = next(self._items, None)
        self._is_silent = item is None
        return [] if item is None else [item]

    def health(self) -> SourceHealth:
        return SourceHealth(state="silent", problem="it is silent") if self._is_silent else SourceHealth(state="live")


class IdleProcess:
    pid = -1

    def __init__(self, exit_code: int | None = None) -> None:
        self.exit_code = exit_code

    def poll(self) -> int | None:
        return self.exit_code

    def terminate(self) -> None:
        self.exit_code = 0

    kill = terminate

    def wait(self, timeout: float | None = None) -> int:
        if self.exit_code is None:
            raise subprocess.TimeoutExpired("recorder", timeout or 0)
        return self.exit_code


class RecordingNode:
    """An agent's run. A second one on the same folder is that agent after a restart."""

    def __init__(self, folder: Path, policy: dict[str, Any] | None = None, **keys: Any) -> None:
        defaults = {"node": "pi-1", "sources": SOURCES, "brokers": {"plant": {"host": "127.0.0.1"}}}
        policy = {"record": {"sources": list(SOURCES)}} | (policy or {})
        self.config = msgspec.convert(defaults | keys | {"state_dir": str(folder), "policy": policy}, AgentConfig)
        self.folder = folder
        self.events: list[Any] = []
        self.setups: list[RecorderSetup] = []
        self.exit_code: int | None = None
        """What the recorders exit with at once, or None if they keep running."""
        self.manager = RecordingManager(self.config, folder, self.events.append, self._launch)
        self.manager.check()

    def _launch(self, setup: RecorderSetup) -> IdleProcess:
        self.setups.append(setup)
        return IdleProcess(self.exit_code)

    @property
    def datasets(self) -> RecordedDatasets:
        return find_recorded_datasets(self.config, self.folder)

    def order(self, action: Any, name: str, user: str = "ada", is_admin: bool = False, **keys: Any) -> RecordingAnswer:
        order = RecordingOrder(**{"token": f"t{next(_tokens)}", "action": action, "name": name} | keys)
        answer = self.manager.answer(RecordingQuery(user, order, is_admin))
        return msgspec.msgpack.decode(msgspec.msgpack.encode(answer), type=RecordingAnswer)

    def start(self, name: str, source: str = "pump", duration_s: float = 100.0, **keys: Any) -> str:
        """Order a recording, and return the refusal."""
        return self.order("start", name, source=source, duration_s=duration_s, **keys).refusal

    def run(self, items: Iterable[Reading | Photo | None], seconds: float = math.inf) -> None:
        """Run the latest recorder until it ends, or for `seconds`."""
        source: Any = ReplayedSource(items)
        Recorder(self.setups[-1], source, lambda: source.now).run(lambda: source.now >= seconds)
        self.manager.check()

    def record(self, name: str, items: Iterable[Reading | Photo | None], **keys: Any) -> None:
        assert not self.start(name, **keys)
        self.run(items)

    def states(self, name: str) -> tuple[RecordingState, ...]:
        (dataset,) = self.order("list", name).datasets
        return dataset.recordings
