"""`fogctl job result`: the weights arrive as a stored file, the files are written whole or not at all."""

from __future__ import annotations

import json
from pathlib import Path

import pytest
from safetensors import safe_open

from fog_common.bus.base import Connected, OnEvent, Received
from fog_common.errors import ConfigError, TimedOut
from fog_common.files.sender import ChunkSender
from fog_common.files.store import MemoryFileStore
from fog_common.wire import tensors, topics
from fog_common.wire.api.jobs import JobResult, ModelCard
from fog_common.wire.control import messages
from fog_common.wire.control.messages import Reply, Request
from foglearn import result
from foglearn.client import Client
from foglearn.settings import Settings
from support.statuses import status_of


class FakeCoordinator:
    """A coordinator behind a bus that answers job.result and sends the weights. longest: bytes of the longest frame
    that the broker passes on.
    """

    def __init__(self, weights: bytes, longest: int = 1 << 20) -> None:
        self.store, self.sender, self.longest = MemoryFileStore(), ChunkSender(), longest
        self.file = self.store.put(weights)

    def __call__(self, settings: Settings, client_id: str, on_event: OnEvent) -> FakeCoordinator:
        self.on_event = on_event
        return self

    def start(self) -> None:
        self.on_event(Connected())

    def subscribe(self, *filters: str, qos: int = 0) -> None: ...

    def unsubscribe(self, *filters: str) -> None: ...

    def publish(self, topic: str, payload: bytes | bytearray | memoryview, qos: int = 0, retain: bool = False) -> None:
        route = topics.parse(topic)
        if route.kind.startswith("request~"):
            self._answer(route, payload)
            return
        for frame in self.sender.on_frame(0.0, None, bytes(payload), self.store.read):
            if len(frame) <= self.longest:
                self.on_event(Received(topics.from_coordinator("main", "cloud", route.sender, route.kind), frame))

    def _answer(self, route: topics.Route, payload: bytes | bytearray | memoryview) -> None:
        request, session = messages.decode(payload), route.kind.partition("~")[2]
        assert isinstance(request, Request)
        body = JobResult(
            now=1.0,
            job="digits-1",
            state="finished",
            numbers={"accuracy": 0.97},
            rounds=30,
            digest=self.file.digest if self.file.size_bytes else "",
            status=status_of("finished", 3),
            model=ModelCard(job="digits-1", model={"name": "mlp"}, outputs=10),
        )
        reply = Reply(request.id, self.file if request.command == "file.open" else body)
        self.on_event(
            Received(topics.from_coordinator("main", "cloud", route.sender, f"reply~{session}"), messages.encode(reply))
        )

    def close(self, farewell: object = None) -> None: ...


@pytest.mark.parametrize("size", [1, 100_000, 3_000_000])
def test_weights_and_metrics_are_written(tmp_path: Path, size: int) -> None:
    weights = bytes(range(256)) * (size // 256 + 1)
    with Client(Settings(), connect=FakeCoordinator(weights)) as client:
        written = result.fetch_result(client, "digits-1", tmp_path / "out")
    assert (tmp_path / "out" / "digits-1.safetensors").read_bytes() == weights
    assert json.loads((tmp_path / "out" / "digits-1.json").read_text())["numbers"] == {"accuracy": 0.97}
    assert written["weights_bytes"] == len(weights)
    assert sorted(path.name for path in (tmp_path / "out").iterdir()) == ["digits-1.json", "digits-1.safetensors"]


def test_the_weights_carry_the_description_of_their_model(tmp_path: Path) -> None:
    packed = bytes(tensors.pack([("w", "I8", (3,), b"abc")]))
    with Client(Settings(), connect=FakeCoordinator(packed)) as client:
        result.fetch_result(client, "digits-1", tmp_path)
    with safe_open(tmp_path / "digits-1.safetensors", "numpy") as file:
        assert file.get_tensor("w").tolist() == list(b"abc")
        card = json.loads(file.metadata()["foglearn"])
    assert card["model"] == {"name": "mlp"}
    assert card == json.loads((tmp_path / "digits-1.json").read_text())["model"]


def test_a_job_without_weights_writes_only_metrics(tmp_path: Path) -> None:
    with Client(Settings(), connect=FakeCoordinator(b"")) as client:
        written = result.fetch_result(client, "digits-1", tmp_path)
    assert written["weights"] is None
    assert [path.name for path in tmp_path.iterdir()] == ["digits-1.json"]


@pytest.mark.parametrize("longest", [0, 10_000], ids=["silence", "short frames only"])
def test_weights_that_do_not_come_time_out_and_leave_nothing(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch, longest: int
) -> None:
    times = iter(range(10_000))
    with Client(Settings(), connect=FakeCoordinator(b"x" * 300_000, longest)) as client:
        pump = client.process_next_event
        monkeypatch.setattr(client, "now", lambda: next(times) / 10)
        monkeypatch.setattr(client, "process_next_event", lambda until: pump(0.0))
        with pytest.raises(TimedOut, match="the transfer stopped"):
            result.fetch_result(client, "digits-1", tmp_path / "out")
    assert not (tmp_path / "out").exists()


def test_an_unusable_output_folder_is_refused_before_anything_is_fetched(tmp_path: Path) -> None:
    (tmp_path / "file").write_text("")
    with Client(Settings(), connect=FakeCoordinator(b"x")) as client, pytest.raises(ConfigError, match="--out"):
        result.fetch_result(client, "digits-1", tmp_path / "file" / "out")
