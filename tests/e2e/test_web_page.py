"""The web page in Chromium, on a sealed fleet that really trains. Plain pytest runs the first test, and `make test-ui`
all.
"""

import json
import re
import shlex
import subprocess
import zipfile

import numpy as np
import pytest
from playwright.sync_api import expect

import foglearn
from e2e.conftest import SecureFleet
from fogctl.show.output import format_bytes, format_number
from foglearn.fleet.broker import find_mosquitto
from foglearn.job_polling import poll_brief_status
from support.broker import require_program
from support.browser import BrowserUser
from support.cli import JOB, data_of
from support.page import FOGCTL, MARKUP, PHONE, browser, check_screen, signed_in, started
from support.spot_detector import GREEN, RED, encoded, spots, write_spot_file

__all__ = ["browser"]

slow = pytest.mark.slow


def job(name, rounds=3, lr=0.1):
    return (
        f"name: {name}\nmethod: {{name: fedavg}}\nmodel: {{name: mlp, hidden: [8]}}\ndata: {{name: parts}}\n"
        f"train: {{rounds: {rounds}, lr: {lr}}}\n"
    )


@pytest.fixture(scope="module")
def fleet(browser, tmp_path_factory):
    require_program("mosquitto", find_mosquitto())
    folder = tmp_path_factory.mktemp("web")
    (folder / "parts.csv").write_text(
        "a,b,label\n" + "".join(f"{k % 2 + k / 999},{k % 7},{'good' if k % 2 else MARKUP}\n" for k in range(200))
    )
    with SecureFleet(folder, 2, agent_options={"datasets": {"parts": str(folder / "parts.csv")}}) as fleet:
        with fleet.client(120.0) as client:
            fleet.wait_for_nodes(client, 3, 240.0)
        fleet.config = ("--config", str(fleet.broker_dir / "fogctl-operator.yaml"))
        yield fleet


@pytest.fixture(scope="module")
def fogctl(fleet):
    return lambda *words: data_of(
        subprocess.run([FOGCTL, *words, *fleet.config, "--json"], capture_output=True, text=True, check=False).stdout
    )


@pytest.fixture
def visitor(browser, fleet):
    with started("ui", "--write", "--port", 0, *fleet.config) as server, signed_in(browser, server["ui_link"]) as tab:
        yield tab


@pytest.fixture
def stop_serving(visitor, fogctl):
    def stop(model):
        visitor.page.close()  # a poll that is under way would be refused, and Chromium logs every refusal as an error
        fogctl("job", "stop", f"serve-{model}")

    return stop


@pytest.fixture(scope="module")
def trained(fleet, fogctl):
    """The jobs parts and parts-2 have made parts:1 and parts:2, and serve-parts serves the first."""
    for lr in (0.1, 0.2):
        (file := fleet.folder / "job.yaml").write_text(
            job("parts", lr=lr) + "evaluation: {metrics: [accuracy, macro_f1, loss]}"
        )
        fogctl("submit", str(file), "--wait")
    fogctl("serve", "parts:1")


def test_a_job_is_submitted_paused_resumed_and_downloaded_on_the_page(visitor, fogctl, tmp_path):
    page = visitor.page
    expect(visitor.tile("Nodes online")).to_have_text("3 of 3")
    assert "code" not in page.url and not visitor.context.cookies()
    visitor.plan(job(MARKUP))
    expect(page.get_by_role("alert")).to_contain_text(re.compile(f"Line 1: name.*{re.escape(MARKUP)}"))
    expect(visitor.button("Submit")).to_be_disabled()
    visitor.plan(job("long", 100_000))
    expect(visitor.row("Plan", "server")).to_contain_text("cloud-1")
    visitor.run_action("Submit")
    curve = page.get_by_role("img", name="Bytes so far")
    expect(curve).to_be_visible()
    assert visitor.run_action("Pause") == "fogctl job pause long"
    visitor.expect_state("paused")
    drawn = curve.get_attribute("aria-label")
    visitor.run_action("Resume")
    visitor.expect_state("running")
    expect(curve).not_to_have_attribute("aria-label", drawn)
    visitor.run_action("Stop")
    visitor.expect_state("finished")

    def expect_counters(timeout_ms=None):
        status, usage = fogctl("job", "status", "long"), fogctl("topology", "long")["usage"]["agent-1"]
        expect(visitor.tile("Bytes")).to_have_text(format_bytes(status["bytes"]["total"]), timeout=timeout_ms)
        expect(visitor.tile("Energy")).to_have_text(f"{status['energy_j']['value']:.1f} J", timeout=timeout_ms)
        expect(page.locator(".status")).to_have_text(status["line"], timeout=timeout_ms)
        expect(visitor.card("Tree")).to_contain_text(f"↑ {format_bytes(usage['up_bytes'])}", timeout=timeout_ms)
        return status

    try:
        status = expect_counters(10_000)
    except AssertionError:  # the workers' last reports may raise the counters after the job has finished
        status = expect_counters()
    expect(visitor.tile("Accuracy")).to_have_text(format_number(status["metrics"]["accuracy"]))
    expect(visitor.tile("Round")).to_have_text(f"{status['round']} of 100000")
    expect(curve).to_have_attribute("aria-label", f"Bytes so far over {len(status['history'])} rounds")
    with page.expect_download() as download:
        visitor.run_action("Download")
    with zipfile.ZipFile(download.value.path()) as archive:
        archive.extractall(tmp_path)
    assert json.loads((tmp_path / "long.json").read_text())["digest"] == status["digest"]
    assert foglearn.load(tmp_path / "long.safetensors").classes == (MARKUP, "good")


@slow
def test_a_data_set_is_trained_on_without_a_job_file_and_its_model_is_served(visitor, fogctl, stop_serving):
    page = visitor.page
    page.get_by_role("link", name="Data", exact=True).first.click()
    expect(visitor.row("Data sets", "parts")).to_contain_text(MARKUP)
    page.get_by_role("link", name="Train on parts").click()
    page.get_by_label("Name of the model").fill("chosen")
    expect(page.locator(".command")).to_have_text("fogctl train parts --name chosen")
    visitor.button("Train").dblclick()
    visitor.expect_state("finished")
    expect(visitor.card("Report")).to_contain_text(fogctl("job", "status", "chosen")["report"]["summary"])
    expect(visitor.card("Confusion matrix").get_by_role("rowheader")).to_have_text([MARKUP, "good"])
    check_screen(visitor, "trained-job")
    assert [job["job"] for job in fogctl("job", "list")["jobs"] if job["job"].startswith("chosen")] == ["chosen"]
    visitor.run_action("Serve")
    visitor.expect_state("served")
    assert page.url.endswith("#/models/chosen")
    stop_serving("chosen")


@slow
def test_the_page_stays_when_a_serving_job_stops_during_a_poll(visitor, fogctl, tmp_path):
    (tmp_path / "job.yaml").write_text(job("brief"))
    fogctl("submit", str(tmp_path / "job.yaml"), "--wait")
    fogctl("serve", "brief")
    visitor.open("jobs/serve-brief")

    def stop_first(route):
        fogctl("job", "stop", "serve-brief")
        visitor.page.evaluate("Object.defineProperty(document, 'hidden', { value: true })")  # this poll is the last
        route.continue_(url=f"{route.request.url}&model=brief")  # the server has no cached response for this query

    visitor.context.route("**/rollout.status?*", stop_first, times=1)
    expect(visitor.card("Rollout")).to_contain_text("The job no longer serves.")


@slow
def test_the_page_labels_and_drains_a_node_and_serves_and_rolls_out_a_model(visitor, fleet, fogctl, stop_serving):
    for lr in (0.1, 0.2):
        visitor.plan(job("gate", lr=lr))
        visitor.run_action("Submit")
        visitor.expect_state("finished")
    visitor.open("nodes/agent-2")
    visitor.run_action("Label", Labels="line=3")
    visitor.open("models/gate")
    assert (
        visitor.run_action("Serve", visitor.row("Versions", "gate:1"), Nodes="label.line=3")
        == "fogctl serve gate:1 --on label.line=3 --precision float32"
    )
    expect(visitor.row("Nodes", "agent-2")).to_contain_text("answering")
    visitor.page.get_by_label("An image").set_input_files(file := str(fleet.folder / "parts.csv"))
    expect(visitor.card("Try it")).to_contain_text(
        f"gate:1 on agent-2; accuracy {format_number(fogctl('infer', 'gate', file)['accuracy'])}"
    )
    visitor.run_action("Roll out", visitor.row("Versions", "gate:2"))
    card = visitor.card("Rollout")
    expect(card).to_contain_text("0 of 200 shadowed")
    fogctl("infer", "gate", file)
    expect(visitor.row("Rollout", "agreement")).to_be_visible()
    visitor.run_action("Promote", card)
    expect(card.locator("header .badge")).to_have_text("done")
    assert fogctl("rollout", "gate")["answering"] == {"2": 1}
    visitor.run_action("Roll back", card)
    expect(card.locator("header .badge")).to_have_text("rolled back")
    visitor.open("nodes/agent-2")
    visitor.run_action("Drain")
    visitor.expect_state("draining")
    assert fogctl("node", "show", "agent-2")["draining"]
    visitor.run_action("Undrain")
    visitor.open("audit")
    expect(visitor.row("Requests", "node.drain")).to_have_count(2)
    stop_serving("gate")


@slow
def test_drift_is_accepted_on_the_page_and_forgotten_by_a_command(visitor, fleet, fogctl, tmp_path, stop_serving):
    rng = np.random.default_rng(0)

    def send_windows(count, shift):
        """Send this many windows of rows, and return the node's drift once it has counted them."""
        windows = drift_when(lambda drift: True).windows + count
        rows = rng.normal(shift, 1.0, (500 * count, 2))
        np.savetxt(tmp_path / "rows.csv", rows, delimiter=",", header="a,b", comments="")
        fogctl("infer", "belt", str(tmp_path / "rows.csv"))
        return drift_when(lambda drift: drift.windows >= windows)

    def drift_when(condition):
        def holds(status):
            drift = status.serving.nodes[0].drift
            return drift is not None and condition(drift)

        with fleet.client(120.0) as client:
            return poll_brief_status(client, "serve-belt", holds).serving.nodes[0].drift

    (tmp_path / "job.yaml").write_text(job("belt"))
    fogctl("submit", str(tmp_path / "job.yaml"), "--wait")
    fogctl("serve", "belt", "--on", "node=agent-1", "--set", "method.drift.every_s=0")
    assert send_windows(12, 0.0).state == "learning"
    assert send_windows(4, 20.0).cause == "changed"
    visitor.open("alarms")
    card = visitor.page.get_by_role("article")
    expect(card).to_contain_text("slow change of its inputs")
    expect(card.get_by_role("link", name="agent-1")).to_have_attribute("href", "#/nodes/agent-1")
    card.get_by_role("button", name="Normal").click()
    assert drift_when(lambda drift: drift.accepted).state == "learning"
    expect(visitor.card("History")).to_contain_text("agent-1 has learned")
    assert [send_windows(4, shift).state for shift in (20.0, 0.0, -200.0)] == ["learning", "learning", "drifting"]
    assert fogctl("drift", "belt", "--forget")["nodes"] == ["agent-1"]
    assert fogctl("drift", "belt")["nodes"][0]["drift"]["windows"] == 0
    stop_serving("belt")


@slow
def test_the_page_compares_the_settings_and_results_of_two_jobs(visitor, trained, fogctl):
    visitor.open("jobs")
    for name in ("parts", "parts-2"):
        visitor.page.get_by_label(f"Compare {name}", exact=True).check()
    visitor.button("Compare").click()
    expect(visitor.row("Settings that differ", "train.lr").get_by_role("cell")).to_have_text(["train.lr", "0.1", "0.2"])
    expect(visitor.row("Results", "parts-2")).to_contain_text(
        format_number(fogctl("job", "status", "parts-2")["metrics"]["loss"])
    )
    visitor.page.get_by_label("Horizontal axis").select_option("bytes")
    expect(visitor.page.get_by_role("img", name="Accuracy over 3 and 3 rounds")).to_be_visible()


@slow
def test_markup_in_data_is_shown_as_text(visitor, fleet, trained):
    def shows(card):
        expect(visitor.card(card)).to_contain_text(MARKUP)
        assert visitor.page.locator("main img").count() == 0

    visitor.open("nodes/agent-1")
    assert shlex.split(visitor.run_action("Label", Labels=f"note={MARKUP}'$x"))[-1] == f"note={MARKUP}'$x"
    expect(visitor.card("Link")).to_contain_text(re.compile(r"This month\s*[\d.]+ [KM]iB"))
    shows("Profile")
    shows("Data sets")
    visitor.open("")
    shows("Nodes")
    with fleet.client() as client, pytest.raises(foglearn.ConfigError):
        client.request("job.submit", spec={"name": MARKUP})
    visitor.open("audit")
    expect(visitor.row("Requests", MARKUP)).to_contain_text("job.submit")
    shows("Requests")
    with (fleet.folder / "agent-1/logs/parts.log").open("a") as log:
        log.write(MARKUP + "\n")
    visitor.open("jobs/parts")
    visitor.page.get_by_label("Whose log").select_option("agent-1")
    shows("Log")
    shows("Classes")
    visitor.open("jobs/serve-parts")
    visitor.page.get_by_label("An image").set_input_files(fleet.folder / "parts.csv")
    shows("Try it")


@slow
def test_the_objects_in_a_turned_photo_are_drawn_and_counted(visitor, fogctl, tmp_path, stop_serving):
    fogctl("model", "push", str(write_spot_file(tmp_path / "spots.onnx", (MARKUP, "green"))))
    fogctl("serve", "spots:1")
    visitor.open("jobs/serve-spots")
    card = visitor.card("Try it")
    (photo := tmp_path / "turned.jpg").write_bytes(encoded(spots(10), "JPEG", is_turned=True))
    visitor.page.get_by_label("An image").set_input_files(photo)
    expect(visitor.row("Try it", MARKUP).get_by_role("cell")).to_have_text([MARKUP, "1"])
    canvas = card.get_by_role("img", name=f"The photo: 1 {MARKUP}, 1 green")
    expect(canvas).to_have_attribute("height", "240")
    (answer,) = fogctl("infer", "spots", str(photo))["answers"]
    read_pixel = "(canvas, [x, y]) => [...canvas.getContext('2d').getImageData(x, y, 1, 1).data]"
    for found, spot, colour in zip(answer["boxes"], (RED, GREEN), ((255, 77, 77), (77, 129, 255)), strict=True):
        assert found["box"] == pytest.approx([10 * edge for edge in spot], abs=20)
        left, _, right, bottom = (edge / 5 for edge in found["box"])
        assert canvas.evaluate(read_pixel, [(left + right) // 2, int(bottom)])[:3] == pytest.approx(colour, abs=5)
    (webp := tmp_path / "turned.webp").write_bytes(encoded(spots(boxes=[RED]), "WEBP", is_turned=True))
    visitor.page.get_by_label("An image").set_input_files(webp)
    expect(card.locator("canvas[hidden]")).to_have_count(1)
    (empty := tmp_path / "empty.png").write_bytes(encoded(spots(boxes=())))
    visitor.page.get_by_label("An image").set_input_files(empty)
    expect(card).to_contain_text("No objects were found.")
    stop_serving("spots")


@slow
def test_a_job_is_submitted_by_keyboard_alone_and_polling_keeps_the_focus(visitor):
    page = visitor.page

    def tab_to(target):
        expect(target).to_be_enabled()
        for _ in range(40):
            page.keyboard.press("Tab")
            if target.evaluate("element => element === document.activeElement"):
                return
        pytest.fail(f"Tab does not reach {target}")

    tab_to(page.get_by_role("link", name="Submit"))
    page.keyboard.press("Enter")
    tab_to(page.get_by_label("YAML"))
    page.keyboard.press("Control+A")
    page.keyboard.type(job("typed", 100_000))
    for target in (
        visitor.button("Plan"),
        visitor.button("Submit"),
        visitor.button("Submit", page.get_by_role("dialog")),
    ):
        tab_to(target)
        page.keyboard.press("Enter")
    tab_to(cancel := visitor.button("Cancel"))
    expect(visitor.tile("Round")).not_to_have_text(visitor.tile("Round").inner_text())
    page.keyboard.press("Enter")
    expect(page.get_by_role("dialog")).to_be_visible()
    page.keyboard.press("Escape")
    expect(page.locator("dialog")).to_have_count(0)
    expect(cancel).to_be_focused()
    visitor.run_action("Cancel")
    visitor.expect_state("cancelled")


@slow
def test_every_screen_fits_a_phone(visitor, trained):
    page = visitor.page
    page.emulate_media(color_scheme="dark")
    expect(page.locator("html")).to_have_attribute("data-theme", "dark")
    for path in (
        "",
        "data",
        "train/parts",
        "jobs",
        "jobs/parts",
        "jobs/serve-parts",
        "compare/parts,parts-2",
        "models",
        "submit",
        "audit",
        "nodes/agent-1",
    ):
        visitor.open(path)
        check_screen(visitor, path.replace("/", "-") or "fleet")
    page.set_viewport_size(PHONE)
    visitor.button("Label").click()
    expect(page.get_by_role("dialog")).to_be_in_viewport(ratio=1)


@slow
def test_a_read_only_page_shows_the_command_and_its_link_admits_one_browser(browser, fleet):
    with started("ui", "--port", 0, *fleet.config) as server:
        visitor, stranger = BrowserUser(browser, server["ui_link"]), BrowserUser(browser, server["ui_link"])
        expect(stranger.page.get_by_role("alert")).to_contain_text("used already")
        assert "agent-1" not in stranger.page.content()
        visitor.page = visitor.context.new_page()
        visitor.open("nodes/agent-1")
        visitor.button("Drain").click()
        dialog = visitor.page.get_by_role("dialog")
        expect(dialog).to_contain_text("fogctl node drain agent-1")
        expect(visitor.button("Drain", dialog)).to_be_disabled()
        stranger.page.get_by_label("Token").fill(visitor.page.evaluate("sessionStorage.token"))
        stranger.button("Sign in").click()
        expect(stranger.tile("Nodes online")).to_have_text("3 of 3")
        for each in (visitor, stranger):
            each.context.close()
    assert visitor.errors == []


@slow
def test_the_page_shows_the_age_of_its_data_until_a_killed_coordinator_is_back(visitor, fleet, fogctl):
    page = visitor.page
    expect(visitor.tile("Nodes online")).to_have_text("3 of 3")
    fleet.kill("coordinator")
    expect(page.locator(".banner")).to_have_text(
        re.compile(r"These figures are \d+ s old. The coordinator does not answer")
    )
    expect(page.locator("main.stale")).to_contain_text("agent-1")
    fleet.start_coordinator()
    expect(page.locator(".banner")).to_have_count(0)
    fogctl("node", "set", "cloud-1", "--label", "back=yes")
    expect(visitor.row("Nodes", "cloud-1")).to_contain_text("back=yes")
    visitor.errors[:] = [
        fault for fault in visitor.errors if "status of 503" not in fault
    ]  # Chromium logs every such response


@slow
@pytest.mark.parametrize("words", [("sim", "--nodes", 20), ("demo", "--nodes", 2, "--job")], ids=lambda words: words[0])
def test_a_simulation_and_the_demo_open_the_page(browser, tmp_path, words):
    (file := tmp_path / "job.yaml").write_text(JOB + "train: {rounds: 2}\n")
    with started(*words, file, "--ui") as run:
        visitor = BrowserUser(browser, run["ui_link"])
        for path in ("", "models", "audit", "nodes/cloud-1", "jobs/digits"):
            visitor.open(path)
        expect(visitor.tile("Accuracy")).to_have_text(format_number(run["accuracy"]))
        expect(visitor.tile("Baseline")).to_have_text(format_number(run["baseline"]["predictions"][0]["value"]))
        if run["nodes"] == 20:
            visitor.card("Tree").get_by_text("8 more nodes", exact=True).click()
        expect(visitor.card("Tree").locator("a")).to_have_count(run["nodes"] + 1)
        with visitor.page.expect_download() as download:
            visitor.run_action("Download")
        assert zipfile.is_zipfile(download.value.path())
        visitor.context.close()
    assert visitor.errors == []


@pytest.mark.slow
def test_a_job_shows_what_each_node_has_gained(browser, tmp_path):
    (file := tmp_path / "job.yaml").write_text(JOB + "train: {rounds: 2}\ncontributions: shapley\n")
    with started("sim", file, "--ui") as run:
        visitor = BrowserUser(browser, run["ui_link"])
        visitor.open("jobs/digits")
        for each in run["contributions"]["nodes"]:
            expect(visitor.row("Each node's share", each["node"])).to_contain_text(f"{100 * each['share']:.0f} %")
        visitor.context.close()
    assert visitor.errors == []


@pytest.mark.slow
def test_a_cut_job_shows_its_chain(browser, tmp_path):
    (file := tmp_path / "job.yaml").write_text(
        "name: cut\nmethod: {name: fcddt, cut: 2, round_steps: 4}\nmodel: {name: mlp, hidden: [8, 8, 8, 8, 8]}\n"
        "data: {name: digits}\ntrain: {rounds: 2}\n"
    )
    with started("sim", file, "--nodes", 12, "--ui") as run, signed_in(browser, run["ui_link"]) as visitor:
        visitor.open("jobs/cut")
        parts = visitor.card("Chain").get_by_role("listitem")
        expect(parts).to_have_text([re.compile("front × 12.*fc1 to fc2"), re.compile("trunk.*fc3 to head")])
        expect(parts.last).to_contain_text(re.compile(r"Busy\d+ %Bytes↑ [\d.]+ KiB ↓ [\d.]+ KiBLatency[\d.]+ ms"))
        expect(parts.first.get_by_role("link")).to_have_count(2)
        check_screen(visitor, "chain")
        parts.first.get_by_role("button", name="Show more").click()
        expect(parts.first.get_by_role("link")).to_have_count(10)
