"""The screens of alarms and machines in Chromium, on a simulated fleet. The nodes' reports and evidence are made up."""

import math
from urllib.parse import quote

import pytest
from msgspec.structs import replace
from playwright.sync_api import expect

from fog_common.wire.data.evidence import Evidence, EvidencePhoto, QuantityCurve
from fog_common.wire.serving.alarms import AlarmReport, Episode, MachineId, MachineReport, WatchReport
from fog_coordinator.security.operators import Operators
from fog_sim.coordinator import USER
from foglearn.labelling import Labeller
from support.fed_fleet import PHOTO_MODEL, FedWorld, equip
from support.page import MARKUP, PHONE, answer_with, browser, check_screen, signed_in
from support.spot_detector import encoded, spots
from support.web import web_server

__all__ = ["browser"]
pytestmark = pytest.mark.slow
PUMP, CAMERA = MachineId("belt", series=f"{MARKUP}/50% #?"), MachineId("belt", series="camera")
PUMP_NAME = PUMP.full_name("node-1", "")
STATES = {PUMP: "alarm", CAMERA: "alarm"} | {
    MachineId("belt", series=f"fan-{number}"): state
    for number, state in enumerate(("normal", "unwatched", "unlearned", "watched", "starting"))
}


class Plant(FedWorld):
    """node-1 reports STATES, and node-2 withholds its alarms."""

    def __init__(self, patch):
        super().__init__(patch)
        self.nodes["node-1"].profile = replace(self.nodes["node-1"].profile, evidence_viewers=(USER,))
        equip(self, "node-1", belt="rtsp")
        self.serve_sources(alarm_classes=["a"])
        self.alarms = self.coordinator.core.alarms
        self.fetched = []
        """The numbers of the alarms, and the spans of the histories, that the nodes were asked for."""
        patch.setattr(self.alarms.settings, "learned_thresholds", lambda job: {1: 1.0})
        patch.setattr(Labeller, "evidence", lambda _, client, alarm: self._evidence(alarm.machine, alarm.number))
        patch.setattr(Labeller, "history", lambda _, client, each, span_s: self._evidence(each.machine, span_s))
        self._on_report = self.alarms.on_report
        patch.setattr(self.alarms, "on_report", lambda *_: None)
        self.raise_alarm(CAMERA)
        self.raise_alarm(PUMP)

    def raise_alarm(self, machine, cause=MARKUP):
        count = len(self.alarms.records.by_number)
        at = self.alarms.unix_time(self.kernel.now) - 30 + count
        about = {"key": f"e{count}", "revision": 1, "model": "m", "version": 1, "machine": machine, "kind": "anomaly"}
        episode = Episode(**about, started_at=at, recurred_at=at, count=11, peak=13.0, causes=(cause,))
        machines = tuple(
            MachineReport(each, state, 13.0 if state == "alarm" else 0.4) for each, state in STATES.items()
        )
        incarnation = self.coordinator.core.node_table.get("node-1").workers["s"].incarnation
        worker = WatchReport("s", incarnation, "", "", machines)
        self._on_report(self.kernel.now, AlarmReport("node-1", 1, (worker,), (episode,)))

    def _evidence(self, machine, asked):
        self.fetched.append(asked)
        now, steps = self.alarms.unix_time(self.kernel.now), range(-120, 0)
        flow = tuple(None if step == -90 else (54 if step < -30 else 32) + math.sin(step) for step in steps)
        photo = EvidencePhoto(now, encoded(spots(2), "JPEG"), (0.5, 0.1, 1.0, 0.9), MARKUP)
        curve = QuantityCurve(MARKUP, flow, tuple(value and value + 3 for value in flow))
        return Evidence(
            times=tuple(now + step for step in steps),
            scores=tuple(0.4 if step < -30 else 13.0 for step in steps),
            thresholds=(1.0,) * len(steps),
            causes=(f"{MARKUP} 32, normally 54",),
            **({"photos": (photo,)} if machine.endswith("camera") else {"quantities": (curve,)}),
        )


@pytest.fixture
def api(monkeypatch):
    with web_server(Plant(monkeypatch)) as api:
        yield api


@pytest.fixture
def visitor(browser, api):
    with signed_in(browser, api.server.link) as visitor:
        expect(card(visitor, 2)).to_contain_text(f"{MARKUP} 32, normally 54")
        yield visitor


def card(visitor, number):
    return visitor.page.get_by_role("article", name=f"Alarm {number}", exact=True)


def confirm(visitor, **fields):
    """Fill in the open dialog, confirm it, and return its command."""
    dialog = visitor.page.get_by_role("dialog")
    for label, value in fields.items():
        dialog.get_by_label(label).fill(value)
    command = dialog.locator(".command").inner_text()
    dialog.locator(".primary").click()
    expect(dialog).to_have_count(0)
    return command


def test_the_first_screen_explains_each_alarm_and_a_key_answers_it(visitor):
    page = visitor.page
    expect(card(visitor, 2)).to_contain_text(f"13 × the threshold, because of {MARKUP}, 11 times")
    expect(card(visitor, 1).get_by_role("img", name="The anomaly is 50–100 % from the left")).to_be_visible()
    expect(page.locator(".good:not(a)")).to_have_text(["normal"])
    expect(visitor.card("Needs attention")).to_contain_text("withholds its alarms")
    page.keyboard.press("s")
    expect(card(visitor, 2)).to_contain_text(f"seen by {USER}")
    page.keyboard.press("m")
    assert confirm(visitor, Note=MARKUP) == f"fogctl alarms silence '{PUMP_NAME}' --for 2h --note '{MARKUP}'"
    expect(visitor.row("Silences", MARKUP)).to_contain_text(PUMP_NAME)
    check_screen(visitor, "alarms")
    page.set_viewport_size({"width": 390, "height": 664})  # what a phone's browser leaves of its screen
    page.evaluate("scrollTo(0, 0)")
    expect(card(visitor, 2)).to_be_in_viewport(ratio=1)

    card(visitor, 2).get_by_label("Note").press_sequentially(f"{MARKUP}\n")
    page.keyboard.press("f")
    assert confirm(visitor, wrong=MARKUP) == f"fogctl alarms close 2 --fault '{MARKUP}' --note '{MARKUP}'"
    expect(visitor.row("History", MARKUP)).to_contain_text(f"fault ({MARKUP}), says {USER}")
    page.keyboard.press("e")
    expect(visitor.row("History", "Alarm 1")).to_contain_text("expected")
    check_screen(visitor, "alarms-closed")
    page.get_by_role("link", name="Alarm 2").click()
    visitor.button("Normal").click()
    expect(card(visitor, 2)).to_contain_text("Verdict: normal")
    expect(card(visitor, 2).get_by_role("img")).to_have_count(2)
    check_screen(visitor, "alarm")


def test_alarms_that_arrive_or_go_take_no_key_and_no_note_from_another(visitor, api):
    page = visitor.page
    card(visitor, 2).get_by_label("Note").press_sequentially("new ")
    with api.pool.client():
        for number in range(8):
            api.world.raise_alarm(PUMP, f"cause-{number}")
    expect(card(visitor, 10)).to_be_visible()
    page.keyboard.type("seal\n")
    card(visitor, 2).scroll_into_view_if_needed()
    page.keyboard.press("n")
    expect(visitor.row("History", "Alarm 2")).to_contain_text("new seal")
    card(visitor, 10).focus()
    api.data("alarms.close", {"alarms": [10], "verdict": "expected"})
    expect(card(visitor, 10)).to_have_count(0)
    for key in ("n", "ArrowRight", "ArrowRight", "s"):
        page.keyboard.press(key)
    expect(card(visitor, 8)).to_contain_text("seen by")
    past = api.data("alarms.list", {"state": "past"})["alarms"]
    assert {alarm["number"]: alarm["verdict"] for alarm in past} == {2: "normal", 10: "expected"}


def test_a_watch_starts_and_stops_and_a_conflict_leads_to_the_other_verdict(visitor, api):
    with api.pool.client():
        equip(api.world, "node-3", pump="mqtt")
    visitor.button("Watch a source…").click()
    assert confirm(visitor, Sensor="pump", Days="2") == "fogctl watch pump --learn 2d"
    expect(visitor.row("Watches", "pump")).to_contain_text("recording")
    assert api.world.alarms.watches.by_model["pump"].learning_s == 2 * 86_400
    visitor.button("Stop…").click()
    assert confirm(visitor) == "fogctl watch pump --stop"
    expect(visitor.button("Go on…")).to_be_visible()

    api.data("alarms.close", {"alarms": [2], "verdict": "normal"})
    with api.pool.client():
        api.world.alarms.verdicts.set_stage(api.world.alarms.records.by_number[2], "conflict", 2, (1,))
    expect(card(visitor, 2)).to_contain_text("would hide the fault of alarm 1")
    check_screen(visitor, "alarms-conflict")
    visitor.button("Take back…").click()
    assert confirm(visitor) == "fogctl alarms reopen 2"
    expect(card(visitor, 2)).to_contain_text("going on")


def test_a_reader_cannot_answer_and_only_cards_in_view_ask_their_node(browser, api):
    api.world.coordinator.core.operators = Operators({USER: "read"})
    api.world.raise_alarm(PUMP, "flow")
    with signed_in(browser, api.server.link, **PHONE) as visitor:
        expect(card(visitor, 3)).to_contain_text("normally 54")
        expect(visitor.page.get_by_text("This needs the role submit")).to_be_visible()
        expect(card(visitor, 3).locator("button:enabled")).to_have_count(0)
        visitor.page.keyboard.press("n")
        expect(visitor.card("History")).to_contain_text("No alarm")
        assert 1 not in api.world.fetched
        card(visitor, 1).scroll_into_view_if_needed()
        expect(card(visitor, 1)).to_contain_text("normally 54")


def test_a_machine_shows_its_week_and_is_tuned_silenced_and_forgotten(visitor, api):
    page = visitor.page
    visitor.card("Machines").get_by_text(PUMP_NAME).click()
    score = page.get_by_role("img", name="learned threshold: 0.4 to 13")
    expect(score).to_be_visible()
    page.get_by_label("Span of time").select_option("last hour")
    expect(score).to_be_visible()
    assert [span_s for span_s in api.world.fetched if span_s > 60] == [7 * 86_400, 3600]
    visitor.button("Sensitivity…").click()
    assert (
        confirm(visitor, Threshold="1.5", seconds="20") == f"fogctl alarms set '{PUMP_NAME}' --threshold 1.5 --hold 20"
    )
    expect(visitor.tile("Threshold")).to_have_text("1.5 ×")
    expect(visitor.tile("Hold time")).to_have_text("20 s")
    visitor.button("Silence…").first.click()
    page.get_by_role("dialog").get_by_role("combobox").select_option(index=1)
    assert "--site" in confirm(visitor, Note=MARKUP)
    expect(visitor.row("Silences", MARKUP)).to_contain_text("the whole site")
    check_screen(visitor, "machine")
    visitor.run_action("End")
    expect(visitor.card("Silences")).to_have_count(0)
    visitor.button("Reset sensitivity…").click()
    confirm(visitor)
    expect(visitor.tile("Threshold")).to_have_text("1 ×")
    expect(visitor.button("Forget…")).to_have_count(0)

    visitor.open(f"machines/{quote('node-1/belt/camera', safe='')}")
    expect(page.get_by_role("img", name="The region is 50–100 % from the left")).to_be_visible()
    expect(visitor.card("Picture and score")).to_contain_text("region: [0.5, 0.1, 1, 0.9]")
    check_screen(visitor, "machine-camera")
    visitor.open("machines/node-1/belt/fan-1")
    visitor.button("Forget…").click()
    confirm(visitor)
    expect(visitor.card("Machines")).to_contain_text("fan-2")
    expect(visitor.card("Machines")).not_to_contain_text("fan-1")
    visitor.errors[:] = [error for error in visitor.errors if "status of 400" not in error]  # its screen's last poll


def test_serving_offers_the_classes_and_names_the_nodes_without_consent(visitor, api):
    with api.pool.client():
        api.world.add_model(b"washers", "washers", signature=replace(PHOTO_MODEL, classes=(MARKUP, "bent", "good")))
    answer_with(visitor, "events.recent", {"model": "washers", "nodes": []})
    visitor.open("models/washers")
    visitor.button("Serve").first.click()
    visitor.page.get_by_label(MARKUP).check()
    check_screen(visitor, "serve-classes")
    assert confirm(visitor, Cameras="belt").endswith(f"--source belt --alarm '{MARKUP}'")
    with api.pool.client():
        api.world.wait(10.0)
    expect(visitor.page.locator(".notice", has_text="withholds its alarms")).to_contain_text("node-2")
    expect(visitor.card("Machines")).to_contain_text("node-2/belt")
