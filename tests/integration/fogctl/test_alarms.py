"""`fogctl alarms` on a simulated fleet."""

from __future__ import annotations

import shlex

import pytest

from fog_common.wire.data.examples import OrderContent
from fogctl import app
from fogctl.session import Session
from support.terminal import SimClient
from support.watched_fleet import WatchedWorld


@pytest.fixture
def fogctl(monkeypatch, tmp_path, capsys):
    world = WatchedWorld(monkeypatch, tmp_path)
    world.run_pump("a", 13.0, 20)
    client, node = SimClient(world), world.node_of("a")
    client.request_delay_s = 1.0
    monkeypatch.setattr(Session, "client", lambda *_, **__: client)
    monkeypatch.setattr("foglearn.alarms.POLL_S", 0.0)
    monkeypatch.setattr(
        "foglearn.labelling.Labeller.evidence",
        lambda _, __, alarm: node.service.show("evidence", OrderContent(episodes=alarm.episodes), node.now),
    )

    def run(line, exit_code=0):
        assert app.run(shlex.split(line)) == exit_code
        return "".join(capsys.readouterr())

    return run


def test_an_alarm_is_listed_explained_and_answered(fogctl):
    assert fogctl("status").splitlines()[1].startswith("!! Alarm 1, home/a on node-1: 13 × the threshold")
    assert "because of flow\n\nMachines: 1 alarm, 2 normal" in fogctl("alarms")
    shown = fogctl("alarms show 1")
    assert "flow 32, normally 54" in shown and "▁  32 to 54" in shown
    assert "seen by" in fogctl("alarms ack 1")
    assert "closed as fault (clog)" in fogctl("alarms close 1 --fault clog --note 'a rag'")
    assert (
        "No alarm is open" in fogctl("alarms")
        and "clog" in fogctl("alarms --all")
        and "a rag" in fogctl("alarms show 1")
    )
    assert "home/b is silenced until" in fogctl("alarms silence b --for 2h") and "silenced" in fogctl("alarms")
    assert "Nothing is silenced" in fogctl("alarms silence b --end")
    tuned = fogctl("alarms set b --threshold 2 --hold 9")
    assert "2 ×" in tuned and "9 s" in tuned and "yet to confirm" not in tuned


def test_bad_input_says_what_to_do_and_changes_nothing(fogctl):
    for line, remedy in {
        "close 1": "give one verdict",
        "close 1 9 --normal": "there is no alarm 9",
        "silence a": "--for TIME",
        "silence a --for 99d": "1s to 30d",
        "silence --for 1h": "either a machine or a site",
        "silence --site hal --for 1h": "there is no site hal",
        "set home --hold 1": "give the whole name",
        "set z --hold 1": "`fogctl alarms machines` lists them",
        "set a": "give a threshold",
        "test": "`notify`",
    }.items():
        assert remedy in fogctl(f"alarms {line}", 2)
    assert "still watched" in fogctl("alarms forget a", 4)
    assert fogctl("alarms").startswith("1  home/a") and "silenced" not in fogctl("alarms")
