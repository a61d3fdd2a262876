"""A model's page in Chromium, on a simulated fleet."""

import re
from contextlib import contextmanager

import pytest
from msgspec.structs import replace
from playwright.sync_api import expect

from fog_common.files.store import stored_file
from fog_common.wire.api.models import ModelVersion
from fog_common.wire.api.reports import ModelReport
from fog_common.wire.api.requests import StopJob
from fog_common.wire.serving.monitoring import ClassCounts
from fog_learning.serving.inference.messages import InferRequest
from support.loops import LoopWorld
from support.page import MARKUP, answer_with, browser, check_screen, signed_in
from support.serving import REQUEST, SIGNATURE
from support.spot_detector import encoded, spots
from support.web import web_server

__all__ = ["browser"]
pytestmark = pytest.mark.slow
REPORT = ModelReport(
    kind="classes",
    summary="91 of 96 test photos right.",
    examples=96,
    right=91,
    accuracy=91 / 96,
    interval=(0.88, 0.98),
)


@pytest.fixture
def world(monkeypatch):
    return LoopWorld(monkeypatch)


@contextmanager
def visiting(browser, world):
    with web_server(world) as api, signed_in(browser, api.server.link) as visitor:
        yield visitor


def change_answers(visitor, operation, change):
    """Let `change` edit the data of each real answer to an operation."""

    def answer(route):
        envelope = route.fetch().json()
        change(envelope["data"])
        route.fulfill(json=envelope)

    visitor.context.route(f"**/api/v1/{operation}?*", answer)


def test_the_page_says_whether_a_served_model_is_right_and_what_it_is_doing(browser, world):
    world.coordinator.ask(StopJob("s"))
    world.wait(20.0)
    signature = replace(SIGNATURE, classes=(MARKUP, "bent", "good"))
    world.serve(world.add_model(b"washers", "washers", signature=signature, report=REPORT), "belt")
    for window, bent in enumerate([2, 3, 1, 2, 4, 2, 3, 20, 31, 34, 33, 35]):
        world.report(classes=ClassCounts(window, 1, 40, {0: 3, 1: bent, 2: 37 - bent}))
        for second in range(30):
            request = InferRequest(()) if (window, second % 10) == (8, 0) else REQUEST
            world.nodes["node-1"].send_request("belt", request, lambda reply: None)
            world.wait(1.0)
    world.report_labels(100, accuracy=0.11)
    world.wait(20.0)
    event = {
        "source": MARKUP,
        "time": 1.8e9,
        "version": 1,
        "values": {"class": MARKUP, "probability": 0.91234, MARKUP: 1},
    }
    withheld = f"its policy does not name you in `labellers`; {MARKUP}"
    nodes = [{"node": "node-1", "events": [event], "problem": "", "waiting": False}]
    nodes += [{"node": f"node-{index}", "events": [], "problem": withheld, "waiting": False} for index in (2, 3)]
    with visiting(browser, world) as visitor:
        change_answers(visitor, "job.status", lambda status: status["serving"].update(sources=["belt"]))
        answer_with(visitor, "events.recent", {"model": "washers", "nodes": nodes})
        visitor.open("models")
        expect(visitor.row("Models", "washers")).to_contain_text("3 nodes")
        check_screen(visitor, "models")
        visitor.page.get_by_role("link", name="washers", exact=True).click()
        in_use = visitor.card("Accuracy in use")
        expect(in_use).to_contain_text("33 of the latest 300 labelled examples were answered right.")
        expect(in_use).to_contain_text("clearly below the 95 % of its test")
        expect(in_use.get_by_role("link", name="Label examples")).to_have_attribute("href", "#/label/washers")
        expect(in_use.get_by_role("link", name="See its mistakes")).to_have_attribute("href", "#/mistakes/washers")
        expect(visitor.card("Report")).to_contain_text("91 of 96")
        classes = visitor.page.get_by_role("img", name="Classes, as a share")
        expect(classes).to_have_attribute("aria-label", re.compile(f"{re.escape(MARKUP)} 7.5 %, bent 8[2-8]"))
        expect(visitor.card("Over time").get_by_role("img")).to_have_count(3)
        expect(visitor.row("Errors", "The input did not fit the model")).to_contain_text("3")
        events = visitor.card("Recent events")
        expect(events).to_contain_text(f"{MARKUP} probability 0.9123")
        expect(events).to_contain_text("node-2, node-3: its policy does not name you")
        check_screen(visitor, "model-served")
        visitor.page.get_by_label("Span of time").select_option("week")
        expect(classes).to_have_attribute("aria-label", re.compile("bent [345]"))
        visitor.page.get_by_role("link", name="belt", exact=True).click()
        visitor.page.get_by_role("link", name="washers:1").click()
        expect(in_use).to_be_visible()


def test_a_model_that_is_not_served_has_its_report_and_serve_and_a_base_has_no_button(browser, world):
    world.add_model(b"idle", "idle", report=REPORT, metrics={"accuracy": 0.95})
    world.add_model(b"worse", "idle", metrics={"accuracy": 0.9}, set_aside=f"the gate rejected it {MARKUP}")
    world.coordinator.core.models.add(ModelVersion(name="dino", source=stored_file(b"first"), is_base=True))
    with visiting(browser, world) as visitor:
        visitor.open("models/dino")
        expect(visitor.row("Versions", "dino:1")).to_contain_text("pretrained base")
        expect(visitor.button("Serve")).to_have_count(0)
        expect(visitor.card("Versions")).not_to_contain_text("its own test")
        visitor.open("models/idle")
        expect(visitor.card("Versions")).to_contain_text("Each version had its own test, perhaps on other examples")
        expect(visitor.card("Report")).to_contain_text("91 of 96")
        expect(visitor.row("Versions", "idle:2")).to_contain_text("the gate rejected it")
        check_screen(visitor, "model-idle")
        heading = visitor.page.locator(".heading")
        for place, note in (
            (heading, f"This skips idle:2 (the gate rejected it {MARKUP})."),
            (visitor.row("Versions", "idle:2"), f"idle:2 is set aside: the gate rejected it {MARKUP}."),
        ):
            place.get_by_role("button", name="Serve").click()
            expect(visitor.page.get_by_role("dialog")).to_contain_text(note)
            visitor.button("Close").click()
        assert visitor.run_action("Serve", heading) == "fogctl serve idle:1 --precision float32"
        expect(visitor.row("Versions", "idle:1")).to_contain_text("served")


def test_a_loop_is_started_its_version_waits_and_serving_is_stopped(browser, world):
    with visiting(browser, world) as visitor:
        asked = []
        answer_with(visitor, "loop.begin", lambda request: asked.append(request.post_data_json) or {})
        visitor.open("models/m")
        expect(visitor.card("Accuracy in use")).to_contain_text("Label some of its answers")
        assert visitor.run_action("Start a loop") == "fogctl loop start m"
        assert asked == [{"model": "m"}]
    world.start_loop(gate={"promote": "manual"})
    world.wait(10.0)
    with visiting(browser, world) as visitor:
        visitor.open("models/m")
        link = visitor.card("Loop").get_by_role("link", name="Label about 300 more")
        expect(link).to_have_attribute("href", "#/label/m")
    world.report_labels(100)
    world.wait_until(lambda: world.loop.state == "gating")
    world.wait(60.0)
    with visiting(browser, world) as visitor:
        visitor.open("models/m")
        expect(visitor.row("Versions", "m:2")).to_contain_text("waiting")
        expect(visitor.button("Promote", visitor.card("Rollout"))).to_be_visible()
        check_screen(visitor, "model-waiting")
        assert visitor.run_action("Stop serving") == "fogctl job stop s"


def test_the_photo_that_is_tried_stands_beside_its_answer(browser, world, tmp_path):
    (photo := tmp_path / f"{MARKUP}.png").write_bytes(encoded(spots()))
    answer = {"row": 0, "answer": MARKUP, "scores": {MARKUP: 0.9}}
    found = {
        "model": "m",
        "version": 1,
        "nodes": ["node-1"],
        "rows": 1,
        "answers": [answer],
        "outputs": {},
        "notes": [],
    }
    with visiting(browser, world) as visitor:
        answer_with(visitor, "infer", found)
        visitor.open("models/m")
        visitor.page.get_by_label("An image").set_input_files(photo)
        expect(visitor.card("Try it").get_by_role("img", name="The photo")).to_have_attribute("width", "480")
        expect(visitor.row("Try it", MARKUP)).to_contain_text("0.9000")
        check_screen(visitor, "model-photo")
