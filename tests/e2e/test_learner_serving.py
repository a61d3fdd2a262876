"""A Learner's project is trained, exported and served by the commands of docs/how-to/serve.md, and answers as its
module does.
"""

from __future__ import annotations

import contextlib
import json
import re
import shutil
from pathlib import Path
from urllib.request import ProxyHandler, build_opener

import numpy as np
import pytest
import torch

import foglearn
from e2e.conftest import Fleet
from fog_common.wire.api.requests import SubmitJob
from fogctl.jobfile import read_job_spec
from foglearn.projects import ship_projects
from support import exported_learners
from support.commands import CommandRunner
from support.detectors import photo

pytestmark = pytest.mark.slow

JOB = """\
name: reviews
method: {name: fedavg}
learner: {import: "reviews_code:tokens"}
train: {rounds: 2}
evaluation: {where: none}
seed: 5
"""


def test_a_served_learner_answers_as_its_module(tmp_path: Path):
    (project := tmp_path / "project").mkdir()
    shutil.copy(exported_learners.__file__, project / "reviews_code.py")
    (project / "job.yaml").write_text(JOB)
    inputs = {
        "input_ids": np.arange(18).reshape(2, 9),
        "attention_mask": np.tri(2, 9, 7, dtype=np.int64),
    }  # longer than the example
    for name, rows in inputs.items():
        np.save(tmp_path / name, rows)
    body = {
        "inputs": [
            {"name": name, "datatype": "INT64", "shape": rows.shape, "data": rows.tolist()}
            for name, rows in inputs.items()
        ]
    }
    with Fleet(tmp_path / "fleet", 1) as fleet, fleet.client(60.0) as client:
        fleet.wait_for_nodes(client, 1, 300.0)
        fleet.finished(client, client.ask(SubmitJob(ship_projects(client, read_job_spec(project / "job.yaml")))).job)
        with CommandRunner(
            tmp_path, {"FOGLEARN_BROKER": f"127.0.0.1:{fleet.broker_config.port}", "COLUMNS": "200"}
        ) as commands:

            def fogctl(line: str) -> str:
                completed = commands.run(f"fogctl {line} --timeout 60")
                assert completed.returncode == 0, completed.stderr
                return str(completed.stdout)

            fogctl("model pull reviews --with-project")
            fogctl("model export reviews --precision float32")
            url = re.findall(r"agent-1 +answering +reviews:1 +(\S+)", fogctl("serve reviews --on node=agent-1"))[0]
            inferred = json.loads(
                fogctl("infer reviews input_ids=input_ids.npy attention_mask=attention_mask.npy --json")
            )["data"]
            posted = json.load(
                build_opener(ProxyHandler({})).open(f"{url}/v2/models/reviews/infer", json.dumps(body).encode(), 60)
            )
    module = foglearn.load(tmp_path / "reviews.v1.safetensors", project=tmp_path / "reviews.v1.project")
    with torch.no_grad():
        expected = module(**{name: torch.tensor(rows) for name, rows in inputs.items()})
    answers = {each["name"]: each["data"] for each in posted["outputs"]}
    for name in ("logits", "pooled"):
        np.testing.assert_allclose(inferred["outputs"][name], expected[name], atol=1e-5)
        np.testing.assert_allclose(answers[name], expected[name].ravel(), atol=1e-5)
    classes = [("even", "odd")[number] for number in expected["logits"].argmax(1)]
    assert answers["class"] == [each["answer"] for each in inferred["answers"]] == classes


def test_a_learner_that_declares_boxes_is_served_with_them(tmp_path: Path):
    (project := tmp_path / "project").mkdir()
    shutil.copy(exported_learners.__file__, project / "reviews_code.py")
    (project / "job.yaml").write_text(JOB.replace(":tokens", ":colour_detector"))
    (file := tmp_path / "green.png").write_bytes(photo((400, 100), green=(0, 0, 400, 100)))
    with Fleet(tmp_path / "fleet", 1) as nodes, nodes.client(60.0) as client:
        nodes.wait_for_nodes(client, 1, 300.0)
        fleet = foglearn.Fleet(client, contextlib.ExitStack())
        fleet.submit(project / "job.yaml").wait(timeout=300.0)
        fleet.serve("reviews", timeout=300.0)
        ((box,),) = fleet.infer("reviews", [file]).boxes
    assert (box.name, box.edges) == ("green", pytest.approx((100, 25, 300, 75)))
