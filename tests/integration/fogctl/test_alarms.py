"""`fogctl alarms` on a simulated fleet."""

from __future__ import annotations

import shlex
from types import SimpleNamespace

import pytest

from fog_common.identity.keyring import Keyring
from fog_common.wire.api.requests import CloseAlarms, ReopenAlarms
from fog_common.wire.data.examples import OrderContent
from fog_common.wire.serving.alarms import AlarmReport, Episode, MachineId
from fogctl import app
from fogctl.session import Session
from foglearn.alarms import with_signatures
from foglearn.fleet.identities import Identities
from support.terminal import USER, SimClient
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

    run.world = world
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
    assert "closed" not in fogctl("alarms reopen 1") and fogctl("alarms").startswith("1  home/a")
    assert "home/b is silenced until" in fogctl("alarms silence b --for 2h") and "silenced" in fogctl("alarms")
    assert "Nothing is silenced" in fogctl("alarms silence b --end")
    tuned = fogctl("alarms set b --threshold 2 --hold 9")
    assert "2 ×" in tuned and "9 s" in tuned and "yet to confirm" not in tuned


def test_a_slow_change_shows_its_trend_and_stands_after_a_verdict_until_it_is_released(fogctl):
    facts = {"model": "m", "version": 1, "machine": MachineId("pump", "b"), "started_at": 0, "recurred_at": 0}
    slow = Episode(key="k", revision=1, kind="slow", change=7, peak=2.1, reason="flow has fallen", **facts)
    fogctl.world.node_of("b").send(AlarmReport("node-1", 1, episodes=(slow,)))
    fogctl.world.wait(1)
    assert "a slow change to 2.1 × the threshold; flow has fallen; stands" in fogctl("alarms")
    fogctl.world.request("alarms.close", alarms=[2], verdict="expected")
    assert "`fogctl alarms release 2`" in fogctl("alarms show 2")
    assert f"released by {USER}" in fogctl("alarms release 2 --note 'new seal'")
    assert "new seal" in (shown := fogctl("alarms show 2")) and "alarms release" not in shown


def test_bad_input_says_what_to_do_and_changes_nothing(fogctl):
    for line, remedy in {
        "close 1": "give one verdict",
        "close 1 9 --normal": "there is no alarm 9",
        "reopen 9": "there is no alarm 9",
        "relearn a --for 1y": "1s to 90d",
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
    assert "would come back at once" in fogctl("alarms release 1", 4)
    assert "still watched" in fogctl("alarms forget a", 4)
    assert fogctl("alarms").startswith("1  home/a") and "silenced" not in fogctl("alarms")


def test_a_verdict_is_signed_for_its_node_and_the_coordinator_takes_it(monkeypatch, tmp_path):
    world = WatchedWorld(monkeypatch, tmp_path)
    world.run_pump("a", 13.0, 20)
    client, keys = SimClient(world), Keyring.read(Identities(tmp_path / "keys", "main").issue(USER, "operator"))
    client.signer, client.request_delay_s = SimpleNamespace(keys=keys), 0.1
    for request, verdict in ((CloseAlarms((1, 1), "normal", force=True), "normal"), (ReopenAlarms((1,)), None)):
        signed = with_signatures(client, request)
        (given,) = signed.signed
        assert (given.verdict, given.force, given.episodes) == (verdict, bool(verdict), world.alarms()[0].episodes)
        assert keys.is_valid_signature(given.bytes_to_sign("node-1"), given.signature, keys.local_holder)
        assert client.ask(signed).alarms[0].verdict == verdict
