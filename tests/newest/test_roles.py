"""Each role does its job with nothing but its own extras. Where no role is named, fogctl has the base package alone."""

from __future__ import annotations

import json
import sqlite3
import subprocess
from contextlib import closing

import numpy as np
import pytest
from PIL import Image

from fog_coordinator.shell.journal import count_rows
from newest.roles import Operator, program
from support.bucket import bucket
from support.echo_server import fetch
from support.message_servers import message_server
from support.paths import ROOT, TESTS
from support.postgresql import postgresql_url
from support.pretrained import post, write_photos, write_texts

__all__ = ["postgresql_url"]
pytestmark = pytest.mark.cold_start

MODULE = """\
from torch import nn


def build(input_shape, classes):
    return nn.Sequential(nn.Flatten(), nn.Linear(64, 16), nn.Tanh(), nn.Linear(16, classes))
"""


@pytest.fixture(scope="module", autouse=True)
def data(tmp_path_factory):
    """The data sets of all nodes."""
    folder = tmp_path_factory.mktemp("data")
    write_photos(folder / "photos")
    write_texts(folder / "texts")
    (folder / "pumps").mkdir()
    rows = [f"{20 + at % 7 + 30 * (at % 2)},{at % 3},{('fine', 'fault')[at % 2]}" for at in range(1000)]
    (folder / "pumps/pumps.csv").write_text("\n".join(["heat,line,label", *rows]))
    with pytest.MonkeyPatch.context() as patch:
        patch.setenv("FOGLEARN_DATA", str(folder))
        yield folder


@pytest.fixture
def operator(tmp_path):
    (tmp_path / "examples").symlink_to(ROOT / "examples")
    with Operator(tmp_path) as commands:
        yield commands


class TestAfterTrainingOnATable:
    @pytest.fixture(scope="class")
    @classmethod
    def operator(cls, tmp_path_factory):
        nodes = {role: role for role in ("torch", "serve", "onnx", "export", "export-torch")}
        with (
            Operator(tmp_path_factory.mktemp("home")) as commands,
            commands.fleet("coordinator-export", "numpy", nodes),
        ):
            commands.train(
                "pumps",
                ["torch"],
                model={"name": "mlp", "input_shape": [2], "classes": 2},
                data={"name": "pumps", "local": True},
            )
            yield commands

    def test_a_node_with_numpy_alone_has_averaged(self, operator):
        status = operator.fogctl("job status pumps")
        assert status["metrics"]["accuracy"] == 1
        assert {task["node"] for task in status["tasks"]} == {"torch", "cloud-1"}

    def test_the_result_answers_without_a_fleet(self, operator, data):
        operator.fogctl("job result pumps --out result")
        assert operator.fogctl(f"predict result/pumps.safetensors {data}/pumps/pumps.csv", "torch")["accuracy"] == 1

    def test_a_serving_node_answers_a_table_over_http(self, operator):
        columns = [
            {"name": name, "datatype": "FP32", "shape": [2], "data": values}
            for name, values in (("line", [0, 1]), ("heat", [21, 55]))
        ]
        status, answer = fetch(
            operator.serve("pumps", "serve"), "/v2/models/pumps/infer", json.dumps({"inputs": columns})
        )
        assert status == 200, answer
        assert answer["outputs"][-1]["data"] == ["fine", "fault"]

    def test_a_node_without_a_web_server_answers_over_mqtt(self, operator, data):
        operator.fogctl("job result pumps --out copy")
        operator.fogctl("model push copy/pumps.safetensors --name copy")  # pumps may be served elsewhere
        operator.serve("copy", "onnx")
        assert operator.fogctl(f"infer copy {data}/pumps/pumps.csv", "tables")["accuracy"] == 1

    def test_a_serving_node_answers_a_photo(self, operator, data):
        operator.train(
            "parts",
            ["torch"],
            model={"name": "cnn", "classes": 3},
            data={"name": "photos", "local": True, "image": {"size": 12}},
        )
        status, answer = post(
            f"{operator.serve('parts', 'serve')}/v2/models/parts/infer", (data / "photos/red/red-3.jpg").read_bytes()
        )
        assert status == 200, answer
        assert answer["outputs"][-1]["data"] == ["red"]

    def test_a_node_without_torch_exports_smaller_weights(self, operator):
        operator.fogctl("model export pumps --on node=export")
        assert set(operator.fogctl("model show pumps")["version"]["exports"]) == {"float32", "float16", "int8"}

    def test_a_custom_module_is_trained_and_exported(self, operator):
        (operator.home / "custom.py").write_text(MODULE)
        operator.fogctl("model push --module custom.py --factory build")
        operator.train("digits", ["export-torch"], model={"module": "custom"})
        operator.fogctl("model export digits --precision float32")
        assert list(operator.fogctl("model show digits")["version"]["exports"]) == ["float32"]

    def test_the_web_page_shows_the_job(self, operator):
        (operator.home / "token").write_text(token := "0123456789abcdef" * 4)
        (operator.home / "token").chmod(0o600)
        with operator.start(
            f"{program('ui', 'fogctl')} ui --port 0 --token-file token --no-browser --json", stdout=subprocess.PIPE
        ) as server:
            try:
                url = json.loads(server.stdout.readline())["data"]["url"]
                status, answer = fetch(
                    url, "/api/v1/job.status?job=pumps", headers={"Authorization": f"Bearer {token}"}
                )
            finally:
                server.terminate()
        assert (status, answer["data"]["state"]) == (200, "finished")

    def test_the_history_is_plotted(self, operator):
        operator.fogctl("job plot pumps --out plot.png", "plot")
        with Image.open(operator.home / "plot.png") as picture:
            assert picture.convert("L").getextrema() == (0, 255)

    def test_the_history_goes_to_tensorboard(self, operator):
        for _ in range(2):  # the second run reads the first one's file
            operator.fogctl("job history pumps --tensorboard runs", "tensorboard")
        assert any(b"accuracy" in file.read_bytes() for file in (operator.home / "runs").rglob("events.*"))

    def test_the_history_goes_to_mlflow(self, operator):
        operator.fogctl("job history pumps --mlflow sqlite:///mlflow.db", "mlflow")
        with closing(sqlite3.connect(operator.home / "mlflow.db")) as store:
            assert store.execute("select max(value) from metrics where key = 'accuracy'").fetchone() == (1,)


class TestPretrainedModels:
    @pytest.fixture(scope="class")
    @classmethod
    def operator(cls, tmp_path_factory):
        nodes = {role: role for role in ("models", "serve", "serve-text")}
        with (
            Operator(tmp_path_factory.mktemp("home")) as commands,
            commands.fleet("coordinator-export", "models", nodes),
        ):
            yield commands

    @pytest.mark.parametrize(
        ("kind", "train", "data_set", "server"),
        [("bert", "lora", "texts", "serve-text"), ("dinov3", "head", "photos", "serve")],
    )
    def test_a_serving_node_answers_as_the_trained_model_does(self, operator, data, kind, train, data_set, server):
        """The two roles may have different releases of tokenizers. The text is longer than the model takes."""
        example = "Smoke, a LEAK and noise; " * 40 if kind == "bert" else (data / "photos/red/red-3.jpg").read_bytes()
        save_checkpoint = (
            "import runpy, pathlib; "
            f"runpy.run_path('{TESTS}/support/checkpoints.py')['checkpoint'](pathlib.Path('{kind}'), '{kind}')"
        )
        operator.python(save_checkpoint, "models")
        operator.train(
            kind,
            ["models"],
            "models",
            model={"name": "pretrained", "source": kind, "train": train},
            data={"name": data_set},
        )
        weights = operator.fogctl(f"job result {kind} --out .")["weights"]
        expected = json.loads(
            operator.python(f"import foglearn; print(foglearn.load({weights!r})({example!r})[0].tolist())", "models")
        )
        status, answer = post(
            f"{operator.serve(kind, server)}/v2/models/{kind}/infer", example.encode() if kind == "bert" else example
        )
        assert status == 200, answer
        assert np.allclose(answer["outputs"][0]["data"], expected, atol=1e-3, rtol=0)


def test_nodes_train_with_differential_privacy_and_secure_aggregation(operator):
    with operator.fleet("coordinator", "torch", {f"agent-{number}": "privacy" for number in (1, 2, 3)}):
        status = operator.fogctl("submit examples/private.yaml --wait")
    assert status["metrics"]["accuracy"] > 0.5


def test_a_planner_without_torch_plans_where_samples_go(operator):
    with operator.fleet("coordinator", "planner", {"agent-1": "torch", "agent-2": "torch"}):
        status = operator.train(
            "moving",
            ["agent-1", "agent-2"],
            method={"name": "network_aware", "local_steps": 1},
            data={"name": "digits", "arrive": {"intervals": 5, "rate": "steady"}},
            privacy={"share_samples": True},
        )
    assert [task["node"] for task in status["tasks"] if task["role"] == "planner"] == ["cloud-1"]
    assert status["state"] == "finished"


def test_an_agent_learns_in_an_environment_of_gymnasium(operator):
    method = {"name": "marl", "agents": 1, "environment": {"name": "gymnasium", "id": "CartPole-v1", "steps": 10}}
    with operator.fleet("coordinator", "rl", {"agent-1": "torch"}):
        status = operator.train(
            "pole", ["agent-1"], method=method, model={"name": "mlp", "input_shape": [4], "classes": 2}, evaluation=None
        )
    assert (status["state"], status["round"]) == ("finished", 5)


def test_a_coordinator_keeps_its_journal_in_postgresql_and_its_files_in_s3(operator, postgresql_url):
    with bucket() as s3:
        store = {"url": "s3://fog/models", "endpoint": s3.endpoint, "access_key": "fog", "secret_key": "store-secret"}
        with operator.fleet(
            "cluster", "numpy", {"agent-1": "torch"}, coordinator_options={"journal": postgresql_url, "store": store}
        ):
            operator.train("digits", ["agent-1"])
            digest = operator.fogctl("model show digits")["version"]["source"]["digest"]
            operator.fogctl("job result digits --out result")
    assert count_rows(postgresql_url)["jobs"] == 1
    last_weights = s3.objects[f"models/main/{digest}"][-1000:]
    assert (operator.home / "result/digits.safetensors").read_bytes().endswith(last_weights)


def test_a_coordinator_sends_a_message(operator):
    with message_server() as server:
        code = f"""\
from fog_coordinator.shell.message_address import MessageAddress, Notice

print(MessageAddress("ntfy://{server.host}/pumps", 1).send([Notice("test", "Title", "Text", 0)]))
"""
        assert not operator.python(code, "notify").strip()
        assert server.take().body["title"] == "Title"
        server.status = 403
        assert "HTTP 403" in operator.python(code, "notify")


def test_a_node_reads_a_frame_of_a_video(operator):
    Image.new("RGB", (320, 240), "grey").save(operator.home / "clip.mjpeg", "JPEG")
    code = """\
from fog_agent.commands.source_check import SiteCheck
from fog_agent.shared.config import AgentConfig, SourceConfig

problems = []
config = AgentConfig(node="pi-1", sources={"belt": SourceConfig(video="clip.mjpeg")})
print(SiteCheck(config).sources(problems), problems)
"""
    assert "a frame of 320 x 240 pixels" in operator.python(code, "video")


def test_the_demo_trains_over_the_embedded_broker(operator):
    assert operator.fogctl("demo --broker embedded --nodes 1 --set train.rounds=3", "demo")["accuracy"] > 0.5


def test_the_demo_of_a_loop_retrains_a_served_model(operator):
    found = operator.fogctl("loop demo --nodes 2", "demo")
    assert found["after"]["shifted"] > found["before"]["shifted"]


@pytest.mark.parametrize(
    ("name", "arguments", "extra"),
    [("fogctl", "demo", "demo"), ("fogctl", "loop demo", "demo"), ("fog-coordinator", "run", "coordinator")],
)
def test_the_base_package_names_the_extra_that_a_command_needs(operator, name, arguments, extra):
    ended = operator.run(f"{program('base', name)} {arguments}")
    assert ended.returncode == 2
    assert ended.stderr.endswith(f"pip install 'foglearn[{extra}]'\n")
