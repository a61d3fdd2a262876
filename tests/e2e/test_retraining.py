"""Requests, labels and whole cycles on a sealed fleet of real processes."""

import base64
import contextlib
import json
import resource
import struct

import msgspec
import numpy as np
import pytest
from bench.loop.kills import VICTIMS, run_three_cycles
from PIL import Image
from playwright.sync_api import expect

import foglearn
from e2e.conftest import Fleet
from fog_agent.shared.capture_store import CaptureStore
from fog_common.crypto.primitives import PRIMITIVES
from fog_common.identity.keyring import Keyring
from fog_common.sealing.sealer import Sealer, job_key
from fog_common.sealing.signed_tables import JOB_KEY_CONTEXT
from fog_common.wire import topics
from fog_common.wire.control import messages
from fog_testkit.fleets.engines import wait_until
from fog_testkit.raw_client import RawMqttClient
from foglearn.demo.retraining_loop import capture_options, post_json
from foglearn.fleet.broker import find_mosquitto
from support.broker import require_program
from support.browser import CHROMIUM, BrowserUser, chromium
from support.cli import run
from support.example_projects import fogctl
from support.pretrained import WORDS, checkpoint, encode_image, post, write_photos, write_texts
from support.taps import record_traffic

slow = pytest.mark.slow
TIMEOUT_S = 400.0
TOKEN = "a-token-for-labelling"
MARKUP = "<b>worn</b>"
MODELS = ("parts", "tools", "fresh", "private", "tree", "own", "photos", "reports", "page", "full", "gossip", "windows")
NUMBERS = {
    "method": {"name": "fedavg", "local_steps": 20},
    "model": {"name": "mlp", "hidden": [16]},
    "data": {"name": "numbers"},
    "train": {"rounds": 4},
}
LEARNER = """
import numpy as np, torch, foglearn
from torch.utils.data import DataLoader, TensorDataset

def make(context):
    table = np.loadtxt(context.data("numbers") / "rows.csv", delimiter=",", skiprows=1, usecols=(0, 1), dtype=np.float32)
    rows = TensorDataset(torch.from_numpy(table), torch.from_numpy(table[:, 0] <= 0).long())
    if captured := context.captured():
        rows += TensorDataset(*map(torch.from_numpy, captured))
    model = torch.nn.Sequential(torch.nn.Linear(2, 16), torch.nn.ReLU(), torch.nn.Linear(16, 2))
    optimizer, loader = torch.optim.SGD(model.parameters(), 0.1), DataLoader(rows, 16, shuffle=True)
    return foglearn.TorchLearner(context, model, loader, loss=torch.nn.functional.cross_entropy, optimizer=optimizer, classes=["<b>worn</b>", "good"])
"""


@pytest.fixture(scope="module")
def fleet(tmp_path_factory):
    require_program("mosquitto", find_mosquitto())
    folder, x = tmp_path_factory.mktemp("loop"), np.random.default_rng(0).normal(size=(600, 2))
    for name in ("numbers", "words"):
        (folder / "data" / name).mkdir(parents=True)
        lines = [
            f"{a},{b},{MARKUP if a > 0 else 'good'}" + f",{'drill' if b > 0 else 'saw'}" * (name == "words")
            for a, b in x
        ]
        (folder / "data" / name / "rows.csv").write_text(
            "\n".join(["a,b,label" + ",tool" * (name == "words"), *lines, ""])
        )
    write_photos(folder / "data/photos")
    write_texts(folder / "data/reports")
    (folder / "token").write_text(TOKEN)
    options = capture_options(*MODELS) | {"http": {"port": 0, "label_token_file": str(folder / "token")}}
    with pytest.MonkeyPatch.context() as patch:
        patch.setenv("FOGLEARN_DATA", str(folder / "data"))
        with (
            Fleet(folder, 3, broker="mosquitto", sealed=True, agent_options=options) as fleet,
            fleet.client(120.0) as client,
        ):
            fleet.wait_for_nodes(client, 4, TIMEOUT_S)
            fleet.config = folder / "fogctl.yaml"
            fleet.config.write_bytes(msgspec.json.encode(client.settings))
            fleet.api = foglearn.Fleet(client, contextlib.ExitStack())
            yield fleet


@contextlib.contextmanager
def served(fleet, name, job, **options):
    fleet.api.submit(job, name=name).wait(timeout=TIMEOUT_S)
    serving = fleet.api.serve(name, timeout=TIMEOUT_S, **options)
    try:
        yield [f"{each.url}/v2/models/{name}" for each in serving.status().serving.nodes]
    finally:
        serving.stop()


def send_labelled_rows(urls, words=False, windows=False):
    """Parts with a high `a` used to be worn. Where `b` is high, they no longer are."""
    rows = np.random.default_rng(1).normal((1.5, 4), 0.4, (len(urls), 150, 2)).astype(np.float32)
    for url, x in zip(urls, rows, strict=True):
        sent = x[..., None].repeat(2, 2) if windows else x
        inputs = [{"name": "input", "datatype": "FP32", "shape": sent.shape, "data": sent.ravel().tolist()}]
        if words:
            columns = {"a": x[:, 0].tolist(), "b": x[:, 1].tolist(), "tool": ["drill", "unheard of"] * 75}
            inputs = [
                {"name": name, "datatype": "BYTES" if name == "tool" else "FP64", "shape": [150], "data": data}
                for name, data in columns.items()
            ]
        post_json(f"{url}/infer", {"id": "batch", "inputs": inputs})
        reply = post_json(f"{url}/feedback", [{"id": "batch", "row": at, "label": "good"} for at in range(150)])
        assert {each["result"] for each in reply["results"]} == {"accepted"}
    return rows.reshape(-1, 2)


def run_cycle_until_promoted(fleet, name, job, labels=450, **keys):
    fleet.api.start_loop(
        {
            "model": name,
            "job": job,
            "trigger": {"labels": labels},
            "gate": {"promote": "auto", "min_labels": 10},
            **keys,
        }
    )
    wait_until(lambda: any(each.ended_at for each in fleet.api.loops()[name].cycles), "a cycle", TIMEOUT_S)
    (cycle,) = fleet.api.stop_loop(name).cycles
    assert (cycle.phase, cycle.version) == ("promoted", 2), cycle.outcome


def decrypted_frames(fleet, recorded):
    """The frames of all jobs, with the keys that a node was sent."""
    keys, grants = Keyring.read(fleet.identities.issue("agent-1", "node")), {}
    routes = [
        (topics.parse(each.topic), bytes(each.payload))
        for each in recorded
        if "/ctl" in each.topic or "/bulk~" in each.topic
    ]
    for route, payload in routes:
        if (route.target, route.kind) == ("agent-1", "ctl") and isinstance(
            message := messages.decode(payload), messages.Desired
        ):
            grants |= {f"bulk~{job.job}": job.grant for job in message.jobs if job.grant.wrapped}
    for route, payload in routes:
        if route.kind.startswith("bulk~"):
            sealer, grant = Sealer(PRIMITIVES, route.target, route.kind, 1), grants[route.kind]
            sealer.set_key(job_key(PRIMITIVES, keys.unwrap(grant.wrapped, JOB_KEY_CONTEXT)), grant.cipher)
            yield route.kind, bytes(sealer.open(0.0, route, payload))


def test_a_cycle_improves_the_model_and_a_tap_with_the_keys_finds_no_row(fleet):
    with record_traffic(fleet.broker_config) as recorded, served(fleet, "parts", NUMBERS) as urls:
        rows = send_labelled_rows(urls)
        run_cycle_until_promoted(fleet, "parts", NUMBERS)
    frames = list(decrypted_frames(fleet, recorded))
    assert any(kind == "bulk~parts-2" and b"data_offsets" in frame for kind, frame in frames), (
        "the tap reads the weights"
    )
    traffic = b"".join([*(frame for _, frame in frames), *(each.payload for each in recorded)])
    stores = b"".join(file.read_bytes() for file in fleet.folder.glob("*/captured/parts.sqlite"))
    for row in rows:
        forms = [row.astype(dtype).tobytes() for dtype in ("<f4", "<f8")]
        assert any(form in stores for form in forms)
        assert not any(form in traffic for form in (*forms, struct.pack(">d", row[0]), str(float(row[0])).encode()))


@slow
@pytest.mark.parametrize("name", ["tools", "fresh", "private", "tree", "gossip", "windows", "own"])
def test_a_cycle_promotes_a_new_version_for_each_kind_of_job(fleet, name, tmp_path):
    first, changed, keys = NUMBERS, {}, {}
    if name == "tools":
        first = NUMBERS | {"data": {"name": "words", "missing": "mean"}}
    elif name == "own":
        (tmp_path / "own.py").write_text(LEARNER)
        first = {
            "method": {"name": "fedavg"},
            "learner": {"import": "own:make", "project": str(tmp_path)},
            "train": {"rounds": 2},
            "evaluation": {"where": "none"},
        }
    elif name == "windows":
        first = NUMBERS | {"data": {"name": "numbers", "windows": {"length": 2, "step": 1}}}
    elif name in ("tree", "gossip"):
        changed = {"method": {"name": "fog" if name == "tree" else name, "local_steps": 20}}
    else:
        changed = {"model": NUMBERS["model"] | {"input_shape": [2], "classes": 2}, "evaluation": {"where": "none"}}
        if name == "fresh":
            changed["data"], keys = {"name": "absent", "local": True}, {"old_rows": 0}
        else:
            changed["data"] = {"name": "numbers", "local": True, "scale": "none"}
            changed["privacy"] = {"secure_aggregation": True, "dp": {"epsilon": 8, "classes": [MARKUP, "good"]}}
    with served(fleet, name, first, precision="int8" if name == "tree" else "float32") as urls:
        send_labelled_rows(urls, words=name == "tools", windows=name == "windows")
        run_cycle_until_promoted(fleet, name, first | changed, **keys)
        if name == "private":
            assert fleet.api.loops()[name].privacy.lineage.unprotected == ("private:1 (trained without DP)",)


@slow
@pytest.mark.parametrize("name", ["photos", "reports"])
def test_a_cycle_retrains_the_head_of_a_pretrained_model(fleet, name, tmp_path):
    rng, source = np.random.default_rng(0), checkpoint(tmp_path / name, "resnet" if name == "photos" else "bert")
    job = NUMBERS | {"model": {"name": "pretrained", "source": str(source)}, "data": {"name": name}}
    with served(fleet, name, job, nodes="agent-1") as (url,):
        label = ""
        for at in range(100):
            photo = encode_image(Image.fromarray(rng.normal((230, 230, 20), 5, (40, 40, 3)).astype(np.uint8)))
            body = base64.b64encode(photo).decode() if name == "photos" else " ".join(rng.choice(WORDS["fault"], 12))
            reply = post_json(
                f"{url}/infer",
                {"id": str(at), "inputs": [{"name": "x", "datatype": "BYTES", "shape": [1], "data": [body]}]},
            )
            label = label or min(
                {"photos": {"red", "green"}, "reports": {*WORDS}}[name] - {*reply["outputs"][1]["data"]}
            )
            post_json(f"{url}/feedback", {"id": at, "label": label})
        assert post(url.partition("/v2")[0] + "/label/next", b"")[0] == 401
        run_cycle_until_promoted(fleet, name, job, 100, old_rows=0.2)


@slow
def test_labels_sent_by_mqtt_and_on_the_page_feed_a_manual_retraining(fleet, capsys):
    require_program("chromium", CHROMIUM)
    run_fogctl = lambda *words: fogctl(capsys, *words, "--config", fleet.config)  # noqa: E731
    run_fogctl("device", "add", "cam-1")
    with served(fleet, "page", NUMBERS) as urls:
        with RawMqttClient(
            fleet.broker_config, "cam-1", "", filters=["fog/v1/main/+/home/cam-1/+/answer~page"]
        ) as camera:

            def sent(kind, body):
                before = len(camera.captured)
                camera.publish(f"fog/v1/main/d2d/home/agent-1/cam-1/{kind}~page", json.dumps(body).encode())
                return json.loads(camera.wait_for_message("a reply", lambda _: True, before).payload)

            for id in "12":
                sent(
                    "infer",
                    {
                        "id": id,
                        "inputs": [{"name": "input", "datatype": "FP32", "shape": [1, 2], "data": [0.25, int(id)]}],
                    },
                )
            assert [
                sent("feedback", body)["status"]
                for body in ({"id": 1, "label": "good"}, {"id": 3, "label": "good"}, {})
            ] == [200, 404, 400]
        with chromium() as browser:
            page = (visitor := BrowserUser(browser, urls[0].partition("/v2")[0] + "/label", 390)).page
            page.get_by_label("Token").fill(TOKEN)
            visitor.button("Open").click()
            expect(page.locator("#example")).to_have_text("a0.25b2")
            page.keyboard.press("2")
            expect(page.get_by_role("status")).to_contain_text("2 of 2")
            visitor.button("Back").click()
            visitor.button(MARKUP).click()
            expect(page.get_by_role("status")).to_contain_text("Nothing is left")
            assert visitor.errors == [] and [
                row.label for row in CaptureStore(fleet.folder / "agent-1", "page").rows()
            ] == [MARKUP, "good"]
        send_labelled_rows(urls)
        fleet.api.submit(NUMBERS | {"name": "page", "retrain": {"model": "page:1"}}).wait(timeout=TIMEOUT_S)
        assert run_fogctl("rollout", "page:2", "--gate", "labels")["labels"]["only_new"] > 50
        assert (
            "not clearly better, but worse"
            in run(capsys, "rollout", "page:1", "--gate", "labels", "--json", "--config", str(fleet.config))[1]
        )


@slow
def test_a_full_disk_stops_the_capture_but_not_the_answers(fleet):
    with served(fleet, "full", NUMBERS, nodes="agent-2") as (url,):
        send_labelled_rows([url])
        for pid in fleet.workers_of("agent-2"):
            with contextlib.suppress(ProcessLookupError):
                resource.prlimit(pid, resource.RLIMIT_FSIZE, (0, 0))

        def stopped():
            assert fleet.api.infer("full", {"a": [-2], "b": [0]}).labels == ["good"]
            return (
                capture := fleet.api.job("serve-full").status().serving.nodes[0].capture
            ) and "check the space" in capture.problem

        wait_until(stopped, "a problem", TIMEOUT_S)
        assert (
            post(f"{url}/feedback", json.dumps({"id": "batch", "row": 0, "label": MARKUP, "replace": True}).encode())[0]
            == 503
        )
        assert stopped() and CaptureStore(fleet.folder / "agent-2", "full").state(1).labelled == 150


@slow
def test_training_pauses_for_slow_requests_and_goes_on(fleet):
    fleet.kill("agent-1")
    fleet.start_agent("agent-1", policy=capture_options(*MODELS)["policy"] | {"training": {"max_serving_ms": 0.001}})
    with served(fleet, "busy", NUMBERS, nodes="agent-1"):
        job = fleet.api.submit(NUMBERS | {"name": "yields", "train": {"rounds": 100_000}})

        def paused():
            fleet.api.infer("busy", {"a": [0], "b": [0]})
            return "agent-1: training is paused, because requests took longer" in "".join(job.status().problems)

        wait_until(paused, "a pause", TIMEOUT_S)
        rounds = []
        wait_until(lambda: not (status := job.status()).problems or rounds.append(status.round), "its end", TIMEOUT_S)
        assert rounds[len(rounds) // 3] == rounds[2 * len(rounds) // 3]
        wait_until(lambda: job.status().round > rounds[-1] + 3, "further rounds", TIMEOUT_S)
        job.stop()


@slow
def test_the_loop_demo_detects_drift_and_recovers_its_accuracy(capsys):
    data = fogctl(capsys, "loop", "demo", "--nodes", 2)
    assert data["windows_to_alarm"] <= 5 and data["before"]["shifted"] < 0.8 and data["after"]["shifted"] >= 0.9


@slow
def test_three_cycles_are_promoted_while_processes_are_killed(tmp_path):
    result = run_three_cycles(tmp_path, VICTIMS)
    assert result["cycles"] == [(number, number + 1, "promoted") for number in (1, 2, 3)]
    assert (result["versions"], result["trainings"], result["labels"], result["wrong"]) == (4, 4, 6000, 0) and result[
        "answers"
    ] > 100
