"""Nodes that name different classes fit one `ridge`: the coordinator merges the names, and each node renumbers."""

from dataclasses import dataclass

import numpy as np
import pytest
from msgspec.structs import replace
from PIL import Image

from fog_common.wire.data.inputs import Inputs
from fog_coordinator.preflight.consistency import late_worker_problem
from fog_learning.training.backends.sums import SumsBackend
from fog_learning.validation.job_reader import job_from
from support.stand_ins import CoordinatorWorld, FakeNode

JOB = {
    "method": {"name": "fedavg"},
    "model": {"name": "ridge", "classes": 3, "input_shape": [2]},
    "data": {"name": "parts", "local": True},
    "evaluation": {"where": "federated"},
}
CLASSES = ("bent", "good", "worn")


def checked(folder, slot=0, inherited=None, **sections):
    job = job_from({"name": "parts"} | JOB | sections)
    backend = SumsBackend(job, {"trainer": slot}, 3, {"parts": str(folder)}, env={}, inherited=inherited)
    assert backend.preflight() == []
    return backend


def table(folder, labels, row_count=30):
    folder.mkdir()
    rows = [f"{row * 7 % 31 / 10},{row % 7},{label}" for label in labels.split() for row in range(row_count)]
    (folder / "rows.csv").write_text("\n".join(["a,b,label", *rows, ""]))
    return folder


@dataclass
class Owner(FakeNode):
    backend: SumsBackend | None = None

    def _worker(self, name, incarnation):
        return replace(super()._worker(name, incarnation), classes=self.backend.classes, examples=self.backend.examples)


def begun(folder, *labels_by_node, row_count=30):
    """Return the coordinator after a job was submitted to nodes that have these labels."""
    nodes = [
        Owner(f"pi-{slot}", backend=checked(table(folder / str(slot), labels, row_count), slot))
        for slot, labels in enumerate(labels_by_node)
    ]
    world = CoordinatorWorld(FakeNode("cloud-1", "cloud", "cloud"), *nodes)
    world.run(1.0)
    world.submit(**JOB, train={})
    world.run(3.0)
    return world


def job_of(world):
    return world.core.job_table[world.status()["job"]].job


def test_the_job_has_the_classes_of_all_nodes_and_shows_who_has_which(tmp_path):
    world = begun(tmp_path, "worn", "good worn", "bent")
    assert job_of(world).inputs.classes == CLASSES
    assert [slot["classes"] for slot in world.status()["slots"]] == [
        {"worn": 24},
        {"good": 24, "worn": 24},
        {"bent": 24},
    ]


def test_more_classes_than_outputs_are_refused_with_their_names(tmp_path):
    line = begun(tmp_path, "worn good", "rusty bent").status()["line"]
    assert "4 classes between them (bent, good, rusty, worn); set model.classes: 4" in line


def test_named_and_numbered_classes_do_not_mix(tmp_path):
    assert "labels do not mean the same" in begun(tmp_path, "worn", "0 1").status()["line"]


def test_nodes_too_small_for_a_scale_are_not_told_to_set_one(tmp_path):
    assert begun(tmp_path, "worn", "good", row_count=9).status()["line"].endswith("; lower data.min_rows")


def test_a_late_node_may_lack_classes_but_not_add_one(tmp_path):
    world = begun(tmp_path, "worn", "good")
    node = world.core.node_table.get("pi-0")
    worker = node.workers[job_of(world).id]

    def problem(labels):
        backend = checked(table(tmp_path / labels, labels))
        return late_worker_problem(
            job_of(world), node, replace(worker, classes=backend.classes, examples=backend.examples)
        )

    assert problem("good") is None
    assert "classes that the job began without (bent)" in problem("bent good")


@pytest.mark.parametrize("kind", ["table", "folders"])
def test_a_node_numbers_its_labels_and_counts_by_the_classes_of_the_job(tmp_path, kind):
    if kind == "table":
        backend = checked(table(tmp_path / "parts", "worn"))
    else:
        (tmp_path / "worn").mkdir()
        for index in range(30):
            Image.new("L", (2, 2), index).save(tmp_path / f"worn/{index}.png")
        backend = checked(tmp_path, model=JOB["model"] | {"input_shape": [1, 2, 2]})
    inputs = Inputs(backend.examples.shape, (0.0,), (1.0,), classes=CLASSES)
    for _ in range(2):  # each view brings the inputs again
        backend.assign({"trainer": 0}, 3, inputs)
        assert (backend.rows.train(0).y.tolist(), backend.rows.held_out(0).y.tolist()) == ([2] * 24, [2] * 6)
        assert backend.examples.class_counts == {0: (0, 0, 24)}
    backend.rows.refresh()
    assert backend.rows.train(0).y.tolist() == [2] * 24


def test_a_node_with_one_class_of_a_version_retrains_it(tmp_path):
    version = Inputs((2,), (0.0,), (1.0,), features=("a", "b"), classes=CLASSES)
    backend = checked(table(tmp_path / "parts", "good"), inherited=version, retrain={"model": "parts:1"})
    assert np.unique(backend.rows.train(0).y).tolist() == [1]


def test_a_node_with_all_classes_in_another_order_renumbers_them(tmp_path):
    backend = checked(table(tmp_path / "parts", "-1 2 10"))
    backend.assign({"trainer": 0}, 3, Inputs((2,), (0.0,), (1.0,), classes=("-1", "10", "2")))
    assert list(dict.fromkeys(backend.rows.train(0).y.tolist())) == [0, 2, 1]
