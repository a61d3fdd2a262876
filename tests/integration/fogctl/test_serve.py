"""`fogctl serve`: its options, its wait, and the request that it proposes."""

from __future__ import annotations

import json
import subprocess
from math import prod
from pathlib import Path
from typing import Any

import pytest
from msgspec.structs import replace

from fog_common.errors import ConfigError, Refused, TimedOut
from fog_common.wire.api.models import ModelDetails
from fog_common.wire.api.serving import ServingInfo, ServingNodeInfo
from fog_common.wire.serving.deployment import CutPoint, ServedColumn, Signature, TensorSpec
from fogctl.jobfile import read_job_spec
from fogctl.serving_job import serving_spec
from fogctl.show.servers import example_request_lines
from fogctl.show.versions import version_lines
from foglearn.job_polling import wait_until_serving
from foglearn.registry import pull
from support.paths import ROOT
from support.serving import ServingWorld, serving_job, standin_version
from support.terminal import SimClient


def test_the_serve_command_submits_the_same_job_as_the_example_files():
    assert serving_spec("digits", ["tier=edge"], "float32", "serve", []) == read_job_spec(
        ROOT / "examples" / "serve.yaml"
    )
    split = serving_spec(
        "digits",
        ["tier=edge"],
        "float32",
        "serve-split",
        [],
        objective="latency",
        cut="auto",
        activations="float16",
        exits=None,
    )
    assert split == read_job_spec(ROOT / "examples" / "serve-split.yaml")


@pytest.mark.parametrize(
    ("options", "message"),
    [
        ({"cut": "a,b,c,d,e,f,g,h,i"}, "at most 8 cuts"),
        ({"activations": "int8"}, "without a cut, no activations are sent"),
        ({"cut": "auto", "activations": "int4"}, "method.activations"),
        ({"cut": "auto", "activations": "lowrank=4"}, "method.activations: lowrank compresses model updates"),
        ({"cut": "auto", "objective": "speed"}, "latency, energy, bytes"),
        ({"via": ["tier=cloud"]}, "but this job has no cut"),
        ({"cut": "c1", "via": ["cloud"]}, "--via"),
        ({"exits": "all", "exit_loss": -1.0}, "method.exit_loss"),
    ],
)
def test_a_wrong_option_of_a_cut_is_named(options: dict[str, Any], message: str):
    with pytest.raises(ConfigError, match=message):
        serving_spec("digits", [], "float32", None, [], **options)


@pytest.mark.parametrize(
    "on", [["edge"], ["tier="], ["tier=egde"], ["colour=red"], ["node=../a"], ["node=a", "tier=edge"]]
)
def test_a_wrong_selection_names_the_option(on: list[str]):
    with pytest.raises(ConfigError, match="--on"):
        serving_spec("digits", on, "float32", None, [])


@pytest.mark.parametrize(
    ("content", "tier", "error", "words"),
    [(b"standin:broken", "edge", Refused, "not a model"), (b"m", "fog", TimedOut, "tier fog")],
)
def test_the_wait_ends_with_the_reason_if_no_node_answers(
    content: bytes, tier: str, error: type[Exception], words: str
):
    world = ServingWorld(1)
    world.submit(serving_job(world.add_model(content), nodes={"select": {"tier": [tier]}}))
    with pytest.raises(error, match=words):
        wait_until_serving(world.coordinator, "s", lambda text: None, 30.0, lambda: world.kernel.now, world.wait)


@pytest.mark.parametrize("shape", [(-1, 4), (-1, 1, 28, 28)])
def test_the_curl_line_gives_a_valid_request_in_a_shell_whatever_the_input_names(shape: tuple[int, ...]):
    spec = TensorSpec("a'$(exit 1)\"", "FP32", shape)
    server = ServingNodeInfo(node="pi-1", state="answering", url="http://127.0.0.1:8000")
    line = example_request_lines(
        ServingInfo(model="m", version=1, precision="float32", nodes=(server,), signature=Signature((spec,), (spec,)))
    )[-1]
    body = subprocess.run(["sh", "-c", f'curl() {{ printf %s "$3"; }}; {line}'], capture_output=True, check=True).stdout
    assert json.loads(body) == {
        "inputs": [{"name": spec.name, "datatype": "FP32", "shape": [1, *shape[1:]], "data": [0] * prod(shape[1:])}]
    }


def test_serve_and_model_show_name_the_order_of_the_columns():
    specs = (TensorSpec("input", "FP64", (-1, 2)), TensorSpec("words", "BYTES", (-1, 1)))
    columns = (ServedColumn("at", "time"), ServedColumn("mode", "word", True), ServedColumn("volt"))
    signature, order = (
        Signature(specs, specs[:1], features=("at", "mode", "volt"), columns=columns),
        "input: at, volt; words: mode",
    )
    server = ServingNodeInfo(node="pi-1", state="answering", url="http://127.0.0.1:8000")
    lines = example_request_lines(
        ServingInfo(model="m", version=1, precision="float32", nodes=(server,), signature=signature)
    )
    assert lines[0].endswith(order) and '"BYTES","shape":[1,1],"data":["0"]' in lines[-1]
    shown = {
        " ".join(line.split())
        for line in version_lines(ModelDetails(now=0.0, version=standin_version(b"m", signature=signature)))
    }
    assert {f"columns {order}", "times at", "optional mode"} <= shown


def test_model_show_names_the_cuts_that_halve_and_quarter_the_work():
    version = standin_version(b"m")
    export = version.exports["float32"]
    work = [6.0, *[1.0] * 18]
    borders = {f"b{at}": CutPoint(export.signature.outputs[0], flops) for at, flops in enumerate(work, 1)}
    details = ModelDetails(now=0.0, version=replace(version, exports={"float32": replace(export, borders=borders)}))
    assert "blocks b1 to b19; `--cut b7` halves the work, and `--cut b1,b7,b13` quarters it" in "".join(
        version_lines(details)
    )


def test_pulling_the_blocks_of_a_model_without_any_gives_its_one_file(tmp_path: Path):
    world = ServingWorld(1)
    _, paths = pull(SimClient(world), world.add_model(b"whole"), tmp_path, False, "", True, "")
    assert [(path.name, path.read_bytes()) for path in paths] == [("m.v1.onnx", b"whole")]
