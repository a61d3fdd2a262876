"""The screens of alarms and machines in Chromium, on a simulated fleet. The nodes' reports and evidence are made up."""

import ast
import math
import re
from base64 import b64encode
from pathlib import Path
from urllib.parse import quote

import pytest
from msgspec.structs import replace
from PIL import Image
from playwright.sync_api import expect

import fog_coordinator
from fog_common.wire.data.evidence import Evidence, EvidencePhoto, QuantityCurve
from fog_common.wire.serving.alarms import AlarmReport, Episode, MachineId, MachineReport, WatchReport
from fog_common.wire.serving.verdicts import Outcome
from fog_coordinator.alarms.verdict_state import Served
from fog_coordinator.security.operators import Operators
from fog_sim.coordinator import USER
from foglearn.labelling import Labeller
from support.fed_fleet import PHOTO_MODEL, FedWorld, equip
from support.page import DESKTOP, MARKUP, PHONE, answer_with, browser, check_screen, signed_in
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
        self.silent_since = self.alarms.unix_time(self.kernel.now)
        self.raise_alarm(CAMERA)
        self.raise_alarm(PUMP)

    def raise_alarm(self, machine, cause=MARKUP, kind="anomaly"):
        count = len(self.alarms.records.by_number)
        at = self.alarms.unix_time(self.kernel.now) - 30 + count
        about = {"key": f"e{count}", "revision": 1, "model": "m", "version": 1, "machine": machine, "kind": kind}
        episode = Episode(**about, started_at=at, recurred_at=at, count=11, peak=13.0, causes=(cause,))
        self.report(episode)
        return episode

    def report(self, *episodes):
        machines = tuple(
            MachineReport(each, state, answered_at=self.silent_since)
            if state == "unwatched"
            else MachineReport(each, state, 13.0 if state == "alarm" else 0.4)
            for each, state in STATES.items()
        )
        incarnation = self.coordinator.core.node_table.get("node-1").workers["s"].incarnation
        worker = WatchReport("s", incarnation, "", "", machines)
        self._on_report(self.kernel.now, AlarmReport("node-1", 1, (worker,), episodes))

    def serve_effect(self, number, effect, others=()):
        """Let a new version say what has come of an alarm's verdict."""
        record = self.alarms.records.by_number[number]
        given = record.verdict_state.given
        self.alarms.verdicts.step(record, Served(2, True, Outcome(given.key, given.at, effect), others))

    def _evidence(self, machine, asked):
        self.fetched.append(asked)
        now = self.silent_since if machine.endswith("fan-1") else self.alarms.unix_time(self.kernel.now)
        steps = range(-120, 0)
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
    page.keyboard.press("Alt+s")
    expect(card(visitor, 2)).to_contain_text(f"seen by {USER}")
    page.keyboard.press("Alt+m")
    assert confirm(visitor, Note=MARKUP) == f"fogctl alarms silence '{PUMP_NAME}' --for 2h --note '{MARKUP}'"
    expect(visitor.row("Silences", MARKUP)).to_contain_text(PUMP_NAME)
    check_screen(visitor, "alarms")
    page.set_viewport_size({"width": 390, "height": 664})  # what a phone's browser leaves of its screen
    page.evaluate("scrollTo(0, 0)")
    expect(card(visitor, 2)).to_be_in_viewport(ratio=1)

    card(visitor, 2).get_by_label("Note").press_sequentially(f"{MARKUP}\n")
    page.keyboard.press("Alt+f")
    assert confirm(visitor, wrong=MARKUP) == f"fogctl alarms close 2 --fault '{MARKUP}' --note '{MARKUP}'"
    expect(visitor.row("History", MARKUP)).to_contain_text(f"fault ({MARKUP}), says {USER}")
    page.keyboard.press("Alt+e")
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
    page.keyboard.press("Alt+n")
    expect(visitor.row("History", "Alarm 2")).to_contain_text("new seal")
    card(visitor, 10).focus()
    api.data("alarms.close", {"alarms": [10], "verdict": "expected"})
    expect(card(visitor, 10)).to_have_count(0)
    for key in ("Alt+n", "ArrowRight", "ArrowRight", "Alt+s"):
        page.keyboard.press(key)
    expect(card(visitor, 8)).to_contain_text("seen by")
    past = api.data("alarms.list", {"state": "past"})["alarms"]
    assert {alarm["number"]: alarm["verdict"] for alarm in past} == {2: "normal", 10: "expected"}


def verdicts(api):
    return {each["number"]: each["verdict"] for each in api.data("alarms.list", {"state": "past"})["alarms"]}


def test_typing_gives_no_verdict_wherever_the_focus_is(visitor, api):
    page, text = visitor.page, "Needs a new seal for me\n"
    with api.pool.client():
        for number in range(3):
            api.world.raise_alarm(PUMP, f"cause-{number}")
    closings = []
    page.on("request", lambda request: "alarms.close" in request.url and closings.append(request.post_data_json))
    page.keyboard.type(text)  # before anything has the focus
    note = card(visitor, 5).get_by_label("Note")
    note.press_sequentially("Checked on site.\n")
    page.keyboard.type(f" {text}")
    expect(card(visitor, 5).locator(".draft .badge")).to_have_text("saved")
    assert api.data("alarms.show", {"alarm": 5})["note"] == f"Checked on site. {text.strip()}"
    for keys in (["Escape"], ["Tab"], ["Tab", "Tab"]):  # the card, and then its buttons
        note.fill("")
        for key in keys:
            page.keyboard.press(key)
        page.keyboard.type(text)
        expect(note).to_have_value(text.strip())

    visitor.button("Fault…", card(visitor, 4)).click()
    page.keyboard.press("Escape")
    expect(page.get_by_role("dialog")).to_have_count(0)
    page.keyboard.type(f" {text}")
    visitor.button("Expected", card(visitor, 3)).click()
    expect(card(visitor, 3)).to_have_count(0)
    page.keyboard.type(f" {text}")
    page.get_by_role("link", name="Alarm 2").click()
    expect(page.get_by_role("article")).to_have_count(1)

    def type_meanwhile(route):
        page.keyboard.type(f" {text[:5]}")
        route.continue_()

    page.route(lambda url: "alarms.close" in url, type_meanwhile)
    visitor.button("Normal").click()
    expect(card(visitor, 2)).to_contain_text("Verdict: normal")
    page.keyboard.type(text[5:])
    expect(card(visitor, 2)).to_contain_text(f"Note: {text.strip()}")
    assert [each["alarms"] for each in closings] == [[3], [2]] and verdicts(api) == {3: "expected", 2: "normal"}


def test_what_was_typed_outlasts_seen_another_screen_and_the_end_of_its_alarm(visitor, api):
    page = visitor.page
    card(visitor, 2).get_by_label("Note").fill("valve ordered")
    page.get_by_role("link", name="Alarm 2").click()
    expect(page.get_by_role("article")).to_have_count(1)
    expect(card(visitor, 2)).to_contain_text("not saved")
    visitor.button("Seen").click()
    expect(card(visitor, 2)).to_contain_text("seen by")
    assert api.data("alarms.show", {"alarm": 2})["note"] == "valve ordered"

    visitor.open("alarms")
    with api.pool.client():
        outage = api.world.raise_alarm(MachineId("belt", series="fan-0"), kind="unwatched")
    card(visitor, 1).get_by_label("Note").fill("lens cleaned")
    visitor.button("Fault…", card(visitor, 3)).click()
    page.keyboard.type("loose ")
    with api.pool.client():
        api.world.report(replace(outage, revision=2, ended_at=outage.started_at + 1))
    api.data("alarms.close", {"alarms": [1], "verdict": "expected"})
    expect(card(visitor, 3)).to_contain_text("ended by itself")
    expect(card(visitor, 1)).to_contain_text("Verdict: expected")
    page.keyboard.type("cable")
    assert confirm(visitor) == "fogctl alarms close 3 --fault 'loose cable'"
    check_screen(visitor, "alarms-kept")
    visitor.button("Seen", card(visitor, 1)).click()
    expect(visitor.row("History", "Alarm 1")).to_contain_text("lens cleaned")
    expect(card(visitor, 1)).to_have_count(0)

    with api.pool.client():
        api.world.report(replace(outage, key="slow", machine=PUMP, kind="slow", change=7, reason="flow has fallen"))
    expect(card(visitor, 4)).to_contain_text("flow has fallen")
    visitor.button("Release…", card(visitor, 4)).click()
    assert confirm(visitor, Note="new seal") == "fogctl alarms release 4 --note 'new seal'"
    expect(visitor.row("History", "Alarm 4")).to_contain_text(f"released by {USER}")


def test_the_banner_follows_a_verdict_that_somebody_else_changes(visitor, api):
    banner = visitor.page.get_by_role("status").filter(has_text="Alarm 2")
    visitor.button("Normal", card(visitor, 2)).click()
    expect(banner).to_contain_text("“normal”")
    api.data("alarms.close", {"alarms": [2], "verdict": "expected"})
    expect(banner).to_contain_text("“expected”")
    api.data("alarms.reopen", {"alarms": [2]})
    expect(banner).to_have_count(0)
    expect(card(visitor, 2)).to_contain_text("going on")


def test_a_blank_fault_and_a_wrong_address_are_explained_and_erasing_names_its_loss(visitor, api):
    visitor.button("Fault…", card(visitor, 2)).click()
    dialog = visitor.page.get_by_role("dialog")
    dialog.get_by_label("wrong").fill("  ")
    expect(dialog.locator(".primary")).to_be_disabled()
    confirm(visitor, wrong=" clog ")
    expect(visitor.row("History", "Alarm 2")).to_contain_text("fault (clog),")
    visitor.open("alarms/2")
    visitor.button("Erase…").click()
    expect(dialog).to_contain_text("the test of this fault is lost")
    with api.pool.client():
        api.world.serve_effect(2, "test")
    expect(card(visitor, 2)).to_contain_text("must still catch this")
    answer_with(visitor, "alarms.erase", {})
    answer_with(visitor, "alarms.evidence", {"problem": "the evidence was erased or lost"})
    confirm(visitor)
    expect(card(visitor, 2)).to_contain_text("the test of this fault is lost")
    expect(card(visitor, 2)).not_to_contain_text("must still catch this")
    for name in ("abc", "-1", "1e3", "9" * 30):
        visitor.open(f"alarms/{name}")
        expect(visitor.page.locator("main")).to_contain_text(f"“{name}” is not the number of an alarm")


def test_a_silent_machine_says_since_when_and_its_chart_goes_on_to_the_present(visitor, api):
    page = visitor.page
    with api.pool.client():
        for _ in range(8):
            api.world.wait(30.0)
            api.world.report()
    when = page.evaluate("at => import('./format.js').then(({ when }) => when(at))", api.world.silent_since)
    tile = visitor.card("Machines").get_by_role("link", name="fan-1")
    expect(tile).to_contain_text(f"No usable picture since {when}")
    expect(visitor.card("Machines").get_by_role("link", name="fan-2")).to_contain_text("has not learned it")
    tile.click()
    chart = page.get_by_role("img", name="learned threshold: 0.4 to 13")
    expect(chart).to_be_visible()
    # Of its six minutes, the first two have readings.
    page.wait_for_function(
        """canvas => {
            const { data } = canvas.getContext("2d").getImageData(0, 0, canvas.width, canvas.height);
            let right = 0;
            for (let at = 0; at < data.length; at += 4)
                if (data[at + 3] > 200 && data[at + 2] > data[at] + 100) right = Math.max(right, (at / 4) % canvas.width);
            return right > 0.2 * canvas.width && right < 0.5 * canvas.width;
        }""",
        arg=chart.locator("canvas").element_handle(),
    )
    check_screen(visitor, "machine-silent")


def test_a_machine_that_only_its_threshold_keeps_normal_is_not_green(visitor, api):
    tile = visitor.card("Machines").get_by_role("link", name="fan-0")
    api.data("machines.set", {"machine": "fan-0", "hold_s": 600})
    expect(tile).to_contain_text("sensitivity changed: threshold 1 ×, hold time 600 s")
    expect(tile).to_have_class("good")
    api.data("machines.set", {"machine": "fan-0", "threshold": 2000})
    expect(tile).to_contain_text("800 × the learned threshold")
    expect(visitor.page.locator(".good")).to_have_count(0)
    expect(visitor.page.locator(".heading")).to_contain_text("1 with a changed sensitivity")
    check_screen(visitor, "alarms-tuned")
    visitor.button("Reset sensitivity…", visitor.card("Changed sensitivity")).click()
    confirm(visitor)
    expect(visitor.card("Changed sensitivity")).to_have_count(0)
    expect(tile).to_have_class("good")


def test_a_photo_keeps_its_shape_and_its_frame_on_any_screen(visitor):
    page, sizes = visitor.page, [(640, 360), (270, 640), (224, 224)]
    jpegs = [b64encode(encoded(Image.new("RGB", size, "grey"), "JPEG")).decode() for size in sizes]
    answer_with(
        visitor, "alarms.evidence", {"photos": [{"at": 0, "jpeg": each, "box": [0, 0, 1, 1]} for each in jpegs]}
    )
    visitor.open("alarms/1")
    expect(page.locator('canvas[width="224"], canvas[width="270"], canvas[width="640"]')).to_have_count(3)
    for screen in (DESKTOP, PHONE):
        page.set_viewport_size(screen)
        for (width, height), framed in zip(sizes, page.locator(".framed").all(), strict=True):
            photo = framed.locator("canvas").bounding_box()
            assert photo["width"] / photo["height"] == pytest.approx(width / height, rel=0.02)
            assert framed.locator("i").bounding_box() == pytest.approx(photo, abs=1)


def strings_of(node):
    """Yield the string literals apart from docstrings, with X for what an f-string fills in."""
    if isinstance(node, ast.JoinedStr):
        yield "".join(part.value if isinstance(part, ast.Constant) else "X" for part in node.values)
    elif isinstance(node, ast.Constant):
        yield str(node.value)
    elif not (isinstance(node, ast.Expr) and isinstance(node.value, ast.Constant)):
        for child in ast.iter_child_nodes(node):
            yield from strings_of(child)


def test_no_advice_of_the_coordinator_names_a_flag_or_a_command_that_has_a_button(visitor):
    root = Path(fog_coordinator.__file__).parent
    files = [*root.glob("alarms/*.py"), *root.glob("watching/*.py"), root / "attention/alarms.py"]
    texts = [text for file in files for text in strings_of(ast.parse(file.read_text()))]
    has_button = re.compile(r"--(normal|fault|expected|force|stop|end)|`fogctl (watch|alarms (close|re|forget))")
    advice = [text for text in texts if has_button.search(text)]
    translate = "texts => import('./advice.js').then(({ inButtons }) => texts.map(inButtons))"
    assert len(advice) >= 8
    assert [text for text in visitor.page.evaluate(translate, advice) if has_button.search(text)] == []
    others = ["drain it with --force", "pump--fault is silent", "run `fogctl job status s`"]
    assert visitor.page.evaluate(translate, others) == others


def test_a_watch_starts_and_stops_and_a_conflict_leads_to_the_other_verdict(visitor, api):
    with api.pool.client():
        equip(api.world, "node-3", ("hall",), pump="mqtt")
    status, answer = api.send("POST", "watch", {"source": "pump", "events": "plant"})
    assert status == 400 and "on a broker named plant, only on hall" in answer["error"]["message"]
    visitor.button("Watch a source…").click()
    sources, brokers = (visitor.page.get_by_role("combobox", name=name) for name in ("Sensor", "Broker"))
    expect(sources.locator("option")).to_have_text(["Choose one", "belt, on 2 nodes", "pump, on node-3"])
    sources.select_option("belt")
    brokers.select_option("plant")
    sources.select_option("pump")
    expect(brokers.locator("option")).to_have_text(["none", "hall"])
    brokers.select_option("hall")
    check_screen(visitor, "watch-dialog")
    assert confirm(visitor, Days="2") == "fogctl watch pump --learn 2d --events hall"
    expect(visitor.row("Watches", "pump")).to_contain_text("recording")
    assert api.world.alarms.watches.by_model["pump"].learning_s == 2 * 86_400
    visitor.button("Stop…").click()
    assert confirm(visitor) == "fogctl watch pump --stop"
    expect(visitor.button("Go on…")).to_be_visible()
    expect(visitor.row("Watches", "pump")).to_contain_text("“Go on…” lets it go on")

    api.data("alarms.close", {"alarms": [2], "verdict": "normal"})
    with api.pool.client():
        api.world.serve_effect(2, "conflict", (1,))
    expect(card(visitor, 2)).to_contain_text("would hide the fault of alarm 1")
    expect(card(visitor, 2)).to_contain_text("“Take back…”")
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
        visitor.page.keyboard.press("Alt+n")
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
