"""Split serving with the models and nodes that it is for: early exits, little memory, a scale of each node."""

from __future__ import annotations

from typing import Any

import numpy as np
import pytest
from msgspec.structs import replace

from fog_common.wire.api.jobs import ModelCard
from fog_common.wire.api.requests import PlanJob
from fog_common.wire.data.inputs import Scale
from fog_common.wire.serving.deployment import ExitCounts, ExitTable
from fog_coordinator.api.prometheus import add_serving
from fog_learning.core.costs.demands import SERVING_WORKER_BYTES
from fog_learning.serving.export.files import ExportFiles
from fog_learning.serving.export.probe import ProbeSession
from fog_learning.serving.inference.messages import InferAnswer
from fog_learning.serving.inference.scores import confidence
from fog_learning.serving.inference.split_settings import blocks_memory_bytes
from fogctl.show.servers import server_lines
from support.exported import small_export
from support.split import SHAPE, SLOW, SplitWorld, cnn, is_correct_answer, picture_request

CLOUD = {"tier": ["cloud"]}


def pixels(request: Any) -> Any:
    return np.frombuffer(request.inputs[0].data, np.float32).reshape(request.inputs[0].shape)


def with_exit() -> tuple[ExportFiles, Any]:
    """A model at whose exit half of the rows of `picture_request(0, 40)` end, and their scores."""
    files = small_export(shape=SHAPE, model={"name": "cnn", "exits": ["c1"]})
    export, rows = files.export, pixels(picture_request(0, 40))
    block, head = (ProbeSession(files.contents[file.digest]) for file in (export.blocks["c1"], export.exits["c1"].file))
    side = head.run({block.outputs[0].name: block.run({"input": rows})[0]})[0]
    threshold = float(np.median(confidence(side)))
    table = ExitTable(1000, (threshold,), (ExitCounts(("c1",), ((500,),), (0,), (0,)),))
    expected = np.where(
        (confidence(side) >= threshold)[:, None], side, ProbeSession(files.full_model_bytes).run({"input": rows})[0]
    )
    return replace(files, export=replace(export, exit_table=table)), expected


@pytest.mark.parametrize("cut", ["none", "c1", "input,c2"])
def test_rows_end_early_on_the_device_or_at_the_edge(cut: str):
    files, expected = with_exit()
    world = SplitWorld().split(cut, files=files, exits="all", fallback=False)
    answer = world.infer("pi-1", picture_request(0, 40))
    assert isinstance(answer, InferAnswer) and np.allclose(
        np.frombuffer(answer.outputs[0].data, np.float32), expected.ravel(), atol=1e-5
    )
    world.wait_until(lambda: world.cut().rows)
    lines = "\n".join(server_lines(world.serving_status()))
    assert "exit after c1: from a confidence of" in lines and "50% of 40 samples exited early" in lines
    assert rows_counted(world) == {"exit": 20, "last": 20, "fallback": 0}


def rows_counted(world: SplitWorld) -> dict[str, float]:
    samples: Any = {}
    assert world.coordinator.core is not None
    world.coordinator.core.fleet_state.persist_counters()
    add_serving(samples, world.coordinator.core.job_table["s"], world.coordinator.core.node_table, set())
    return {labels[1]: value for labels, value in samples["fog_serving_rows_total"]}


def test_an_exit_without_thresholds_names_the_command_that_measures_them():
    world = SplitWorld()
    world.add_export(small_export(shape=SHAPE, model={"name": "cnn", "exits": ["c1"]}))
    assert "`fogctl model export m:1 --precision float32`" in world.expect_refusal(
        "job.submit", spec=world.job("none", exits="c1")
    )


def test_rows_that_the_entry_answers_by_fallback_are_counted():
    world = SplitWorld().split("c1", CLOUD)
    world.inject_fault("power_loss", "cloud-1", 100.0)
    assert is_correct_answer(picture_request(1, 3), world.infer("pi-1", picture_request(1, 3)))
    world.wait(10.0)
    assert rows_counted(world) == {"exit": 0, "last": 0, "fallback": 3}


def test_a_node_too_small_for_the_model_gets_the_blocks_that_fit():
    world, export = SplitWorld(), cnn().export
    memory = SERVING_WORKER_BYTES + blocks_memory_bytes(export, [0, 1]) + 1000
    world.nodes["pi-1"].profile = replace(world.nodes["pi-1"].profile, memory_bytes=memory, memory_free_bytes=memory)
    world.nodes["pi-1"].port.link = SLOW  # with room it would compute all
    world.split("auto")
    assert "cloud-1" in world.cut().taken and is_correct_answer(
        picture_request(), world.infer("pi-1", picture_request())
    )
    assert export.blocks["f1"].digest not in world.nodes["pi-1"].disk.files.contents


def test_a_named_cut_that_does_not_fit_reports_the_available_memory():
    world = SplitWorld()
    world.nodes["pi-1"].profile = replace(
        world.nodes["pi-1"].profile,
        memory_bytes=SERVING_WORKER_BYTES + 1000,
        memory_free_bytes=SERVING_WORKER_BYTES + 1000,
    )
    world.add_export(cnn())
    world.submit(world.job("f1"))
    world.wait_until(lambda: getattr(world.servers().get("pi-1"), "state", "") == "failed")
    assert "(room for blocks on pi-1: 0 MB" in world.servers()["pi-1"].note


def test_the_scale_of_a_node_stays_on_it():
    card: Any = {"scale": "per_node", "scales": {"pi-1": Scale((100.0,), (50.0,))}}
    files, world = small_export(shape=SHAPE, model={"name": "cnn"}, **card), SplitWorld()
    world.coordinator.add_export("m", files.export, files.contents.values(), card=ModelCard(job="a", model={}, **card))
    world.wait(3.0)
    assert "its first block stays on the entry" in world.expect_refusal("job.submit", spec=world.job("input,c2"))
    world.submit(world.job("auto"))
    assert world.settle().cut().taken == "c1 on pi-1, c2 to head on cloud-1"
    answer = world.infer("pi-1", request := picture_request())
    expected = ProbeSession(files.full_model_bytes).run(
        {"input": pixels(request), "shift": np.array([100.0]), "divide": np.array([50.0])}
    )[0]
    assert isinstance(answer, InferAnswer) and np.allclose(
        np.frombuffer(answer.outputs[0].data, np.float32), expected.ravel(), atol=1e-6
    )


def test_a_dry_run_names_the_helpers_or_says_that_there_are_too_few():
    world = SplitWorld()
    world.add_export(cnn())
    world.wait(3.0)
    tasks = world.coordinator.ask(PlanJob(world.job("auto"))).tasks
    assert [(task.role, task.node) for task in tasks] == [
        ("entry", "pi-1"),
        ("segment", "edge-1"),
        ("segment", "cloud-1"),
    ]
    assert (
        "pi-1: the cut needs 3 nodes behind the entry, and has 2"
        in world.coordinator.ask(PlanJob(world.job("c1,c2,f1"))).note
    )
