"""What `fogctl watch` asks of the coordinator, and how it words its answers."""

from __future__ import annotations

import shlex

import pytest
from msgspec.structs import replace

from fog_common.wire.api.alarms import WatchList, WatchStatus
from fog_common.wire.api.requests import ListWatches, StartWatch
from fogctl import app
from fogctl.session import Session
from support.fed_fleet import equip
from support.serving import ServingWorld
from support.terminal import SimClient

RECORDING = WatchStatus(model="pump", source="pump", user="alice", state="recording", line="recording")


class ScriptedClient(SimClient):
    """Keeps the request of a watch, and then reports or raises `later`."""

    started = None
    later = replace(RECORDING, state="learning", line="learning, day 1 of 7", notes=("It watches flow.",))

    def ask(self, request, *rest):
        if isinstance(request, StartWatch):
            self.started = request
            return RECORDING
        if not isinstance(request, ListWatches):
            return super().ask(request, *rest)
        if isinstance(self.later, BaseException):
            raise self.later
        return WatchList((self.later,))


@pytest.fixture
def client(monkeypatch):
    world = ServingWorld()
    equip(world, "node-2", pump="mqtt", belt="folder", door="rtsp")
    client = ScriptedClient(world)
    monkeypatch.setattr(Session, "client", lambda *_, **__: client)
    monkeypatch.setattr("foglearn.watching.with_pretrained_base", lambda job, *_, **__: job)
    return client


@pytest.fixture
def fogctl(client, capsys):
    def run(line, exit_code=0):
        assert app.run(shlex.split(line)) == exit_code
        return " ".join("".join(capsys.readouterr()).split())

    return run


def test_the_kind_of_source_decides_the_model(client, fogctl):
    for source, has_base in (("pump", False), ("belt", True), ("door", True)):
        fogctl(f"watch {source}")
        request = client.started
        assert request.model == request.training["data"]["name"] == source
        assert ("source" in request.training["model"]) == has_base
        assert not any(request.serving["nodes"]["select"].values())  # so that a later node joins


def test_the_options_reach_the_coordinator(client, fogctl):
    fogctl("watch pump --name p --learn 2h --hold 0 --events plant --node node-2 --set data.features=[flow]")
    request = client.started
    assert (request.model, request.learning_s, request.training["data"]["features"]) == ("p", 7200, ["flow"])
    assert {"hold_s": 0, "events": "plant"}.items() <= request.serving["method"].items()
    assert request.serving["nodes"]["select"]["names"] == ["node-2"]


@pytest.mark.parametrize(
    ("later", "exit_code", "text"),
    [
        (ScriptedClient.later, 0, "pump: learning, day 1 of 7 It watches flow."),
        (RECORDING, 0, "No model answers yet, and the watch goes on"),
        (replace(RECORDING, problems=("add `record`",)), 1, "add `record`. The watch goes on"),
        (replace(RECORDING, state="stopped"), 1, "has been stopped"),
        (KeyboardInterrupt(), 130, "`fogctl watch pump --stop` ends it"),
    ],
)
def test_the_wait_for_the_first_model_ends_and_says_how(client, fogctl, later, exit_code, text):
    client.later = later
    assert text in fogctl("watch pump", exit_code)


def test_bad_input_says_what_to_do_and_starts_nothing(client, fogctl):
    for line, remedy in {
        "pmup": "no node has a source pmup, only belt",
        "pump --node node-1": "no selected node",
        "pump --learn 7": "1s to 90d",
        "pump --hold -1": "--hold",
        "pump --name P/1": "--name",
        "pump --set model.name=kmeans": "train and serve yourself",
        "belt --set data.imag=1": "image",
        "pump --stop --node node-2": "the whole watch",
        "--stop": "name the source",
    }.items():
        assert remedy in fogctl(f"watch {line}", 2)
    assert client.started is None
