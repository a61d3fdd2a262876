"""The coordinator runs beside the broker on small machines, so it never imports torch or numpy."""

from __future__ import annotations

import json
import os
import subprocess
import sys
from pathlib import Path

from support.paths import TESTS

PROGRAM = """
import json, sys
from pathlib import Path
import fog_coordinator.shell.app, fog_coordinator.shell.service
import fog_coordinator.shell.metrics_page, fog_coordinator.api.prometheus
from fog_learning.job.sections import job_spec
from fog_learning.validation.job_reader import load_job
from fog_common.files.store import stored_file
from fog_common.wire.api.models import ModelVersion
from fog_common.wire.serving.deployment import CutPoint, Export, Signature, TensorSpec
from support.stand_ins import CoordinatorWorld, FakeNode

world = CoordinatorWorld(
    FakeNode("cloud-1", "cloud", "cloud"), FakeNode("fog-1", "fog"), *(FakeNode(f"pi-{n}") for n in range(5))
)
world.run(1.0)
file, tensors = stored_file(b"a model"), (TensorSpec("x", "FP32", (-1, 4)),)
blocks, borders = dict.fromkeys(("fc1", "head"), file), dict.fromkeys(("fc1", "head"), CutPoint(tensors[0]))
exports = {"float32": Export("float32", file, Signature(tensors, tensors), 0, blocks=blocks, borders=borders)}
world.core.models.add(ModelVersion(name="digits", source=file, format="onnx", exports=exports))
ended = []
for path in sorted(Path(sys.argv[1]).glob("*.yaml")):
    spec = job_spec(load_job(path))
    world.reply_body("job.plan", spec=spec)
    job = world.submit(**spec)
    world.run(3.0)
    assert world.status(job)["state"] == "running", world.status(job)["line"]
    world.reply_body("topology", job=job)
    world.train(job)
    world.ask("job.cancel", job=job)
    world.run(3.0)
    ended.append(job)
world.reply_body("top")
try:
    fog_coordinator.shell.app.main(["check", "--state-dir", sys.argv[2], "--json"])
except SystemExit as end:
    assert end.code == 0
print(json.dumps({"jobs": ended, "modules": sorted(sys.modules)}))
"""


def test_the_coordinators_process_has_neither_torch_nor_numpy(tmp_path: Path) -> None:
    environment = {**os.environ, "PYTHONPATH": os.pathsep.join([str(TESTS), os.environ.get("PYTHONPATH", "")])}
    command = [sys.executable, "-c", PROGRAM, str(TESTS.parent / "examples"), str(tmp_path)]
    done = subprocess.run(command, capture_output=True, text=True, check=False, timeout=120, env=environment)
    assert done.returncode == 0, done.stderr
    output = json.loads(done.stdout.splitlines()[-1])
    assert {"digits", "fcddt-auto", "fog", "serve", "serve-split"} <= set(output["jobs"])
    heavy = {"torch", "numpy", "sklearn", "scipy", "onnx", "onnxruntime"}
    assert not heavy & {name.partition(".")[0] for name in output["modules"]}
    assert "fog_coordinator.planning.planner" in output["modules"], "the planner was exercised"
