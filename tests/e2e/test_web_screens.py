"""The page's screens for a new user in Chromium, on a simulated fleet. Some answers of the API are stand-ins."""

import re
import shlex

import msgspec
import pytest
from playwright.sync_api import expect

from fog_common.wire.api.attention import AttentionItem, AttentionList
from fog_common.wire.api.baselines import Baseline, TrivialPrediction
from fog_common.wire.api.class_metrics import ClassInfo, ClassMetrics
from fog_common.wire.api.datasets import DatasetCopy, DatasetList, FleetDataset
from fog_common.wire.api.plans import Chain, ChainNode, ChainPart
from fog_common.wire.api.reports import ConfusedPair, ModelReport, NodeResult
from fog_common.wire.api.requests import ReadAttention
from fog_common.wire.data.contents import DatasetContents
from fog_common.wire.serving.monitoring import CaptureState, DriftState, LabelCounts
from foglearn.training import Answer, ChosenJob, Question
from support.loops import LoopWorld
from support.page import MARKUP, PHONE, answer_with, browser, check_screen, signed_in
from support.web import busy_world, web_server

__all__ = ["browser"]

pytestmark = pytest.mark.slow
PHOTO_JOB = ChosenJob(
    dataset="washers",
    nodes=("node-1", "node-2"),
    task="classes",
    job={"name": "washers", "model": {"name": "ridge", "source": "facebook/dinov2-small"}},
    yaml="name: washers\nmethod: {name: fedavg}\nmodel: {name: ridge, source: facebook/dinov2-small}\n"
    "data: {name: washers}\n",
    reasons=(f"2 nodes hold 600 photos in 3 classes (good, rusty, {MARKUP}).", "The model `ridge` needs no tuning."),
    warnings=(f"The class {MARKUP} has only 4 photos.",),
)


@pytest.fixture(scope="module")
def api():
    with web_server(busy_world()) as api:
        yield api


@pytest.fixture
def visitor(browser, api):
    with signed_in(browser, api.server.link) as visitor:
        yield visitor


def record_posts(visitor, operation):
    """Answer an operation without carrying it out, and return the list that collects its arguments."""
    posts = []
    answer_with(visitor, operation, lambda request: posts.append(request.post_data_json) or {"job": "a"})
    return posts


def refuse(visitor, operation, message):
    error = {"status": "error", "error": {"kind": "config", "message": message, "exit_code": 2}}
    visitor.context.route(f"**/api/v1/{operation}?*", lambda route: route.fulfill(status=400, json=error))


def forget_refusals(visitor):
    """Chromium logs each response with an error status."""
    visitor.page.goto("about:blank")
    visitor.errors[:] = [error for error in visitor.errors if "status of 400" not in error]


def show_attention(visitor, *items):
    answer_with(visitor, "attention", msgspec.to_builtins(AttentionList(now=0, items=items)))
    visitor.page.reload()


def item(kind, severity, text, next_step, command, **about):
    about = {"model": "m", "job": "s"} | about
    return AttentionItem(kind=kind, severity=severity, text=text, next_step=next_step, command=command, **about)


def test_what_needs_attention_leads_the_fleet_screen_with_its_next_steps(visitor):
    page, card = visitor.page, visitor.card("Needs attention")
    expect(page.get_by_text("Nothing needs attention.")).to_be_visible()
    steered, begun = (record_posts(visitor, name) for name in ("rollout.steer", "loop.begin"))
    low = "m:1 gets only 11 of 100 labelled photos right on node-1 (11 %, against 95 % in its test)."
    show_attention(
        visitor,
        item("accuracy", "problem", low, "Retrain it on the labels.", "fogctl loop start m", nodes=("node-1",)),
        item(
            "labels",
            "warning",
            f"{MARKUP} waits.",
            "Label some.",
            "fogctl label m",
            nodes=("node-1", "node-2"),
            since=9e8,
        ),
        item("job", "warning", "The job a has failed.", MARKUP, "fogctl job status a", model="", job="a"),
        item("promotion", "waiting", "m:2 is better, and waits.", "Let m:2 answer.", "fogctl rollout m --promote"),
    )
    expect(card.get_by_role("listitem")).to_have_count(4)
    expect(page.locator("main > :nth-child(2)")).to_have_attribute("aria-label", "Needs attention")
    expect(page.get_by_text("Nothing needs attention.")).to_have_count(0)
    expect(visitor.row("Nodes", "node-1").locator(".badge")).to_have_class("badge bad")
    expect(visitor.row("Nodes", "node-2").locator(".badge")).to_have_class("badge warn")
    expect(visitor.row("Nodes", "node-3").locator(".badge")).to_have_class("badge good")
    check_screen(visitor, "attention")
    for name, target in (("Label", "#/label/m"), ("m", "#/models/m"), ("a", "#/jobs/a"), ("node-2", "#/nodes/node-2")):
        expect(card.get_by_role("link", name=name, exact=True).first).to_have_attribute("href", target)
    assert visitor.run_action("Promote") == "fogctl rollout --job s --promote"
    assert visitor.run_action("Start a loop") == "fogctl loop start m"
    assert steered == [{"job": "s", "action": "promote"}]
    assert begun == [{"model": "m"}]


def test_the_coordinators_own_items_have_their_buttons(visitor, monkeypatch):
    def expect_buttons(*names):
        world.wait(12)
        show_attention(visitor, *world.coordinator.ask(ReadAttention()).items)
        expect(visitor.card("Needs attention").locator(".row > button, .row > .button")).to_have_text(list(names))

    world = LoopWorld(monkeypatch)
    models = world.coordinator.core.models
    models._write_record("m", 1, msgspec.structs.replace(models.get("m", 1), job="m", metrics={"accuracy": 0.9}))
    world.report(capture=CaptureState(has_labellers=True))
    world.report("node-2", drift=DriftState("drifting", 9, 0.4, "top probability", 3.0, "changed"))
    expect_buttons("Look")
    world.report("node-2", drift=DriftState("steady"))
    world.report_labels(20, accuracy=0.1)
    expect_buttons("Start a loop")
    world.start_loop(trigger={"labels": 100}, gate={})
    expect_buttons("Label")
    world.report(label_counts=LabelCounts(60, 5, 1, 45))
    world.report_labels(300, accuracy=0.1)
    world.wait_until(lambda: world.coordinator.ask(ReadAttention()).items[-1].kind == "promotion")
    expect_buttons("Promote", "Promote")


def test_a_models_page_shows_only_its_own_items_and_a_long_list_is_folded(visitor):
    others = [item("link", "warning", f"Link {k}.", "Check.", "", model="", nodes=(f"pi-{k}",)) for k in range(8)]
    show_attention(visitor, *others, item("errors", "problem", "Requests fail.", "Look.", ""))
    entries = visitor.card("Needs attention").get_by_role("listitem")
    expect(entries).to_have_count(6)
    visitor.button("Show all").click()
    expect(entries).to_have_count(9)
    visitor.open("models/m")
    expect(entries).to_have_text([re.compile("Requests fail")])


def test_add_a_node_gives_the_enroll_line_and_sends_nothing(visitor):
    page = visitor.page
    methods = set()
    page.on("request", lambda request: methods.add(request.method))
    visitor.context.grant_permissions(["clipboard-read", "clipboard-write"])
    visitor.button("Add a node").click()
    dialog = page.get_by_role("dialog")
    dialog.get_by_label("Names").fill(MARKUP)
    expect(dialog).to_contain_text("“<img” is not allowed")
    expect(visitor.button("Copy")).to_be_disabled()
    dialog.get_by_label("Names").fill("pi-1, pi-2 pi-1")
    dialog.get_by_label("Site").fill("hall-2")
    dialog.get_by_label("Tier").select_option("fog")
    check_screen(visitor, "add-a-node")
    visitor.button("Copy").click()
    expect(visitor.button("Copied")).to_be_visible()
    assert page.evaluate("navigator.clipboard.readText()") == "fogctl enroll pi-1 pi-2 --site hall-2 --tier fog"
    assert methods <= {"GET"}


def report_on(names, **fields):
    """A report in which each class has 20 examples, of which as many as its number, up to 9, go to the next class."""
    size = len(names)
    confusion = [[0] * size for _ in names]
    for row in range(size):
        confusion[row][row], confusion[row][(row + 1) % size] = 20 - row % 10, row % 10
    right = sum(confusion[row][row] for row in range(size))
    accuracy = right / (20 * size)
    classes = [
        ClassInfo(label=k, name=name, examples=20, recall=0.9, precision=0.9, f1=0.9) for k, name in enumerate(names)
    ]
    commonest = TrivialPrediction(kind="commonest_class", title="the commonest class", value=1 / size)
    return ModelReport(
        kind="classes",
        summary=f"{right} of {20 * size} test photos right.",
        findings=(f"Most confused: {names[1]} taken for {names[2]}.",),
        metric="accuracy",
        accuracy=accuracy,
        interval=(accuracy - 0.08, accuracy + 0.03),
        baseline=Baseline(metric="accuracy", model_value=accuracy, predictions=(commonest,), beaten=True),
        class_metrics=ClassMetrics(round=1, classes=tuple(classes), confusion=confusion if size <= 30 else ()),
        **fields,
    )


def show_job(visitor, api, **fields):
    answer_with(visitor, "job.status", api.data("job.status", {"job": "a"}) | msgspec.to_builtins(fields))
    visitor.open("jobs/a")


def test_the_report_leads_a_finished_jobs_page(visitor, api):
    nodes = (NodeResult(node="node-2", value=0.9, text="27 of 30 (90 %)"), NodeResult(node="node-1", value=1.0))
    show_job(visitor, api, report=report_on(("good", "rusty", MARKUP), nodes=nodes))
    expect(visitor.page.locator("main > :nth-child(2) .summary")).to_have_text("57 of 60 test photos right.")
    expect(visitor.card("Report").locator(".bars .number")).to_have_text(["95 %", "33 %"])
    matrix = visitor.card("Confusion matrix")
    expect(matrix.get_by_role("columnheader")).to_have_text(["good", "rusty", MARKUP])
    expect(matrix.locator("tbody tr").nth(1).locator("th, td")).to_have_text(["rusty", "0", "19", "1"])
    expect(matrix.locator("td.bad")).to_have_text(["1", "2"])
    expect(visitor.row("Results by node", "node-2")).to_contain_text("27 of 30 (90 %)")
    check_screen(visitor, "report")


def test_a_matrix_of_30_long_names_has_each_in_full_and_the_report_says_what_is_withheld(visitor, api):
    names = [f"hexagon socket head screw, stainless steel, M{k}" if k % 3 else f"nut {k}" for k in range(30)]
    withheld = "There are no results by node, because the job uses secure aggregation."
    show_job(visitor, api, report=report_on(names, notes=(withheld,)))
    expect(visitor.card("Confusion matrix").get_by_role("rowheader")).to_have_text(
        [f"{number}{name}" for number, name in enumerate(names, 1)]
    )
    expect(visitor.card("Report")).to_contain_text(withheld)
    expect(visitor.card("Results by node")).to_have_count(0)
    check_screen(visitor, "report-30")
    assert visitor.page.locator(".matrix").evaluate("box => box.scrollWidth <= box.clientWidth")


def test_without_a_matrix_the_report_lists_the_commonest_mistakes(visitor, api):
    confused = (ConfusedPair(true=MARKUP, predicted="nut", count=9),)
    show_job(visitor, api, report=report_on([str(k) for k in range(31)], confused=confused))
    expect(visitor.card("Commonest mistakes").get_by_role("cell")).to_have_text([MARKUP, "nut", "9"])
    check_screen(visitor, "report-31")


def test_a_failed_job_shows_its_error_once(visitor, api):
    error = f"node-1: data set parts has no column {MARKUP}"
    answer_with(visitor, "job.logs", {"events": [{"at": 0, "text": f"failed: {error}"}]})
    line = f"failed after 0 of 8 rounds: {error}"
    show_job(visitor, api, state="failed", line=line, problems=[error, "node-2: no room"], history=[], digest="")
    expect(visitor.page.get_by_text(error)).to_have_count(1)
    expect(visitor.page.get_by_text("node-2: no room")).to_be_visible()
    expect(visitor.button("Serve")).to_have_count(0)
    check_screen(visitor, "failed-job")
    visitor.button("Show log").click()
    expect(visitor.card("Log")).to_contain_text(error)


def test_a_finished_job_is_served_from_its_page_and_leads_to_its_model(visitor, api):
    served = record_posts(visitor, "serve")
    visitor.open("jobs/a")
    expect(visitor.page.get_by_role("link", name="a:1")).to_have_attribute("href", "#/models/a")
    assert visitor.run_action("Serve").startswith("fogctl serve a:1 ")
    expect(visitor.page).to_have_url(re.compile("#/models/a$"))
    assert [arguments["model"] for arguments in served] == ["a:1"]
    show_job(visitor, api, version="m:1")
    expect(visitor.page.get_by_role("link", name="Open m")).to_have_attribute("href", "#/models/m")
    expect(visitor.button("Serve")).to_have_count(0)


def test_the_data_screen_lists_each_data_set_with_the_way_to_train_on_it(visitor):
    visitor.open("data")
    expect(visitor.card("Data sets")).to_contain_text("fogctl train DATASET")
    copies = tuple(DatasetCopy(node=f"pi-{k}", online=k != 7) for k in range(12))
    table = DatasetCopy(node="pi-1", online=True, contents=DatasetContents("t", columns=("current", MARKUP)))
    recording = DatasetCopy(node="pi-2", online=True, usable=False, recording_left_s=7200)
    odd_name = f"{MARKUP} 5%/'ö"
    datasets = (
        FleetDataset(
            name="washers",
            kind="photos",
            nodes=copies,
            examples=600,
            classes=3,
            class_names=("good", "rusty", MARKUP),
            problems=(f"pi-3: {MARKUP}.jpg is damaged",),
            command="fogctl train washers",
        ),
        FleetDataset(name=odd_name, kind="table", nodes=(table,), examples=9, command="fogctl train X"),
        FleetDataset(name="pump", kind="series", nodes=(recording,), command="fogctl data recordings pump"),
    )
    answer_with(visitor, "data.list", msgspec.to_builtins(DatasetList(datasets=datasets)))
    expect(visitor.row("Data sets", "washers")).to_contain_text("pi-7 offline, pi-0, pi-1, pi-2 and 8 more")
    expect(visitor.row("Data sets", "pump")).to_contain_text("Recording on 1 node for another 2 h 0 min")
    expect(visitor.page.get_by_role("link", name="Train on")).to_have_count(2)
    check_screen(visitor, "data")
    answer_with(visitor, "train.choose", msgspec.to_builtins(PHOTO_JOB))
    visitor.page.get_by_role("link", name=f"Train on {odd_name}").click()
    expect(visitor.page.locator("h1")).to_have_text(f"Train on {odd_name}")
    assert shlex.split(visitor.page.locator(".command").inner_text()) == ["fogctl", "train", odd_name]


def test_the_train_form_asks_its_question_and_hands_the_job_file_to_submit(visitor):
    page = visitor.page
    answers = (Answer(text=f"Predict {MARKUP}", label=MARKUP), Answer(text="Find unusual rows", task="anomalies"))
    asking = ChosenJob(dataset="washers", question=Question(text="What shall the model do?", answers=answers))

    def choose(request):
        is_answered = request.post_data_json["label"] or request.post_data_json["task"]
        return msgspec.to_builtins(PHOTO_JOB if is_answered else asking)

    answer_with(visitor, "train.choose", choose)
    visitor.open("train/washers")
    expect(page.get_by_role("group", name="What shall the model do?")).to_be_visible()
    expect(visitor.button("Train")).to_be_disabled()
    page.get_by_text("Choose another task or column").click()
    page.get_by_label("Column of a table").fill("oil level")
    page.get_by_label("Column of a table").press("Enter")
    page.get_by_label("Task", exact=True).select_option("forecast")
    expect(page.locator(".command")).to_have_text("fogctl train washers --label 'oil level' --task forecast")
    expect(visitor.button("Train")).to_be_enabled()
    check_screen(visitor, "train-wishes")
    page.reload()
    page.get_by_label("Find unusual rows").check()
    expect(page.locator(".command")).to_have_text("fogctl train washers --task anomalies")
    page.get_by_label(f"Predict {MARKUP}").check()
    page.get_by_label("Name of the model").fill("belt")
    expect(page.locator(".command")).to_have_text(f"fogctl train washers --label '{MARKUP}' --name belt")
    expect(page.locator(".reasons li").first).to_have_text(PHOTO_JOB.reasons[0])
    check_screen(visitor, "train")
    visitor.button("Edit in Submit").click()
    expect(page.get_by_label("YAML")).to_have_value(PHOTO_JOB.yaml.replace("name: washers\n", 'name: "belt"\n'))


def test_train_shows_that_it_works_outlasts_a_timeout_and_submits_once(visitor):
    page = visitor.page
    answer_with(visitor, "train.choose", msgspec.to_builtins(PHOTO_JOB))
    submissions = []

    def answer_only_the_repetition(route):
        submissions.append(route.request.post_data_json)
        if len(submissions) > 1:
            route.fulfill(json={"data": {"job": "a"}})

    page.route("**/api/v1/train.submit?*", answer_only_the_repetition)
    visitor.open("train/washers")
    expect(visitor.button("Train")).to_be_enabled()
    # The test decides when a request has taken too long.
    page.evaluate(
        """() => {
            const timeout = AbortSignal.timeout.bind(AbortSignal);
            AbortSignal.timeout = (ms) => (ms > 60000 ? (window.slowRequest = new AbortController()).signal : timeout(ms));
        }"""
    )
    with page.expect_request("**/train.submit?*"):
        visitor.button("Train").evaluate("button => (button.click(), button.click())")
    expect(page.get_by_role("status")).to_contain_text("Preparing the pretrained model")
    check_screen(visitor, "train-working")
    assert len(submissions) == 1
    page.evaluate("slowRequest.abort(new DOMException('', 'TimeoutError'))")
    expect(page).to_have_url(re.compile("#/jobs/a$"))
    first, second = submissions
    assert first == second and first["token"]


def test_the_train_form_shows_a_refusal_and_a_read_only_page_only_the_command(browser, visitor, api):
    refuse(visitor, "train.choose", "no node has a data set 'wahsers'")
    visitor.open("train/wahsers")
    expect(visitor.page.get_by_role("alert")).to_have_text("no node has a data set 'wahsers'")
    answer_with(visitor, "train.choose", msgspec.to_builtins(PHOTO_JOB))
    visitor.button("Try again").click()
    expect(visitor.button("Train")).to_be_enabled()
    forget_refusals(visitor)
    with web_server(api.world, write=False) as read_only, signed_in(browser, read_only.server.link) as viewer:
        viewer.open("train/washers")
        expect(viewer.page.locator(".notice")).to_contain_text("read-only")
        expect(viewer.page.locator(".command")).to_have_text("fogctl train washers")
        expect(viewer.button("Train")).to_be_disabled()


def test_the_navigation_begins_with_the_first_steps_and_fits_a_phone(visitor):
    visitor.page.set_viewport_size(PHONE)
    tabs = visitor.page.get_by_role("navigation").get_by_role("link")
    expect(tabs).to_have_text(["Alarms", "Fleet", "Data", "Models", "Jobs", "Submit", "Audit"])
    assert len({tab.bounding_box()["y"] for tab in tabs.all()}) == 1
    for path in ("jobs", "nodes/node-1", "audit", "submit"):
        visitor.open(path)
        check_screen(visitor, path.partition("/")[0])


def test_a_long_chain_fits_a_phone_and_its_names_stay_text(visitor, api):
    nodes = [ChainNode(f"pi-{number}", 4.8e8, number / 300, 5 << 20, 7 << 20, 0.004) for number in range(200)]
    parts = [ChainPart("front", (MARKUP, "encoder.layer.0"), 5 * 10**8, tuple(nodes))]
    parts += [ChainPart(f"stage-{at}", ("encoder.layer." * 5,), 5 * 10**8, (nodes[at],)) for at in range(4)]
    parts.append(ChainPart("stage-4", ("head",), 0, (ChainNode(MARKUP),)))
    show_job(visitor, api, chain=Chain(tuple(parts), f"whole batches, because {MARKUP} mixes", "float32", 1, MARKUP))
    front, *_, last = (visitor.card("Chain").get_by_role("listitem").nth(at) for at in range(6))
    expect(front.get_by_role("link")).to_have_text(["pi-199", "pi-198"])
    expect(front).to_contain_text(f"{MARKUP} to encoder.layer.0")
    expect(front).to_contain_text("Memory480 MBBusy66 %Bytes↑ 5.0 MiB ↓ 7.0 MiBLatency4.0 ms")
    expect(last.get_by_role("link")).to_have_text(MARKUP)
    check_screen(visitor, "long-chain")
