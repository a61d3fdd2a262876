"""Nodes whose labels differ in meaning do not train together: workers report their classes, and the coordinator
compares them.
"""

from __future__ import annotations

from dataclasses import dataclass
from pathlib import Path
from typing import Any

import pytest
from msgspec.structs import replace

from fog_common.wire.control.messages import WorkerState
from fog_common.wire.control.preflight_findings import ClassSet
from fog_learning.training.backends.torch import TorchBackend
from fog_learning.validation.job_reader import job_from
from support.stand_ins import CoordinatorWorld, FakeNode

JOB: dict[str, Any] = {
    "method": {"name": "fedavg"},
    "model": {"name": "mlp", "classes": 3, "input_shape": [2]},
    "data": {"name": "pets", "local": True},
    "evaluation": {"where": "federated"},
}


def reported(folder: Path, labels: str, **model: Any) -> ClassSet:
    """What a worker reports of a CSV file with these labels, ten rows of each."""
    folder.mkdir()
    rows = [f"{row},{len(label)},{label}" for label in labels.split() for row in range(10)]
    (folder / "pets.csv").write_text("\n".join(["a,b,label", *rows]) + "\n")
    job = job_from({"name": "pets", **JOB, "model": {**JOB["model"], **model}})
    backend = TorchBackend(job, {"trainer-0": 0}, 2, {"pets": str(folder)}, env={})
    assert backend.classes is None
    assert backend.preflight() == []
    assert backend.classes is not None
    return backend.classes


@dataclass
class Owner(FakeNode):
    classes: ClassSet | None = None

    def _worker(self, name: str, incarnation: int) -> WorkerState:
        return replace(super()._worker(name, incarnation), classes=self.classes)


def outcome(*classes: ClassSet) -> tuple[str, str]:
    """(state, line) of a job on nodes that report these."""
    nodes = [Owner(f"pi-{number}", classes=each) for number, each in enumerate(classes, 1)]
    world = CoordinatorWorld(FakeNode("cloud-1", "cloud", "cloud"), *nodes)
    world.run(1.0)
    world.submit(**JOB)
    world.run(3.0)
    status = world.status()
    return status["state"], status["line"]


def test_nodes_with_different_class_names_are_refused_with_both_lists(tmp_path: Path):
    state, line = outcome(reported(tmp_path / "a", "cat dog"), reported(tmp_path / "b", "ant dog"))
    assert state == "failed"
    assert "pi-1 has cat, dog; pi-2 has ant, dog" in line
    assert "give every node all classes under the same names" in line
    assert "\n" not in line


def test_differing_public_rows_fail_a_new_job_and_exclude_a_late_worker():
    ours, theirs = ClassSet(3, 3, public_data_digest="aa"), ClassSet(3, 3, public_data_digest="bb")
    state, line = outcome(ours, theirs, ours)
    assert state == "failed" and "data.public are not the same on all nodes: pi-1, pi-3 have aa; pi-2 has bb" in line
    nodes = [Owner(f"pi-{number}", classes=ours) for number in (1, 2)]
    world = CoordinatorWorld(FakeNode("cloud-1", "cloud", "cloud"), *nodes)
    world.run(1.0)
    world.submit(**JOB)
    world.run(3.0)
    nodes[1].classes = theirs
    nodes[1].restart_worker(world.now, "digits")
    world.run(20.0)
    assert sorted(world.live_tasks()) == ["server", "trainer-0"]
    assert any("its samples of data.public differ from those" in wait["what"] for wait in world.status()["waits"])


def test_nodes_that_agree_are_named_together(tmp_path: Path):
    one, other = reported(tmp_path / "a", "cat dog"), reported(tmp_path / "b", "ant dog")
    assert "pi-1, pi-3 have cat, dog; pi-2 has ant, dog" in outcome(one, other, one)[1]


def test_the_order_of_class_names_does_not_matter(tmp_path: Path):
    assert outcome(reported(tmp_path / "a", "cat dog"), reported(tmp_path / "b", "dog cat"))[0] == "running"


def test_nodes_with_named_and_numbered_classes_are_refused(tmp_path: Path):
    state, line = outcome(reported(tmp_path / "a", "cat dog"), reported(tmp_path / "b", "0 1"))
    assert state == "failed" and "pi-1 has cat, dog; pi-2 has the numbers 0 to 1" in line


def test_a_node_may_lack_some_numbered_classes(tmp_path: Path):
    assert outcome(reported(tmp_path / "a", "0 2"), reported(tmp_path / "b", "0 1"))[0] == "running"


def test_large_integer_labels_are_compared_as_class_names(tmp_path: Path):
    one, other = reported(tmp_path / "a", "10001 10002"), reported(tmp_path / "b", "10002 10003")
    state, line = outcome(one, other)
    assert state == "failed" and "pi-1 has 10001, 10002; pi-2 has 10002, 10003" in line


def test_notes_of_the_table_reader_appear_once_in_the_job_log(tmp_path: Path):
    (tmp_path / "a").mkdir()
    (tmp_path / "a" / "pets.csv").write_text(
        ",a,b,label\n" + "".join(f"{row},{row * 7 % 11},3,{'cat' if row % 2 else 'dog'}\n" for row in range(20))
    )
    job = job_from({"name": "pets", **JOB})
    backend = TorchBackend(job, {"trainer-0": 0}, 2, {"pets": str(tmp_path / "a")}, env={})
    assert backend.preflight() == [] and backend.classes is not None
    unnamed, constant = backend.notes[0]
    classes = replace(backend.classes, notes=(unnamed, constant))
    assert "no name for column 1" in unnamed and "training rows of column b" in constant
    world = CoordinatorWorld(
        FakeNode("cloud-1", "cloud", "cloud"), *(Owner(f"pi-{number}", classes=classes) for number in (1, 2))
    )
    world.run(1.0)
    world.submit(**JOB)
    world.run(20.0)
    texts = [event["text"] for event in world.reply_body("job.logs", job="digits")["events"]]
    assert sum(unnamed in text for text in texts) == sum(constant in text for text in texts) == 1
    assert any("pi-1" in text and "pi-2" in text and text.endswith(f": {unnamed}") for text in texts), texts


def test_models_of_two_sizes_are_refused(tmp_path: Path):
    state, line = outcome(reported(tmp_path / "a", "0 2", classes=3), reported(tmp_path / "b", "0 1", classes=2))
    assert state == "failed"
    assert "3 on pi-1; 2 on pi-2; set model.classes: 3 or more" in line


def test_a_long_class_list_is_truncated_in_the_error(tmp_path: Path):
    words = [f"w{number:03}" for number in range(50)]
    many, more = (
        reported(tmp_path / "a", " ".join(words), classes=60),
        reported(tmp_path / "b", " ".join([*words, "z"]), classes=60),
    )
    assert len(many.names) == 20 and many.digest != more.digest
    assert "w019 and 30 more" in outcome(many, more)[1]


def test_a_label_beyond_the_model_is_named_by_the_worker(tmp_path: Path):
    folder = tmp_path / "a"
    with pytest.raises(AssertionError, match=r"labels up to 3, the model has 3 outputs"):
        reported(folder, "0 3")


@pytest.mark.parametrize(
    ("labels", "classes", "message"),
    [
        ("ant dog", 3, "its labels mean ant, dog, but those of the job mean cat, dog"),
        ("0 1", 3, "its labels mean the numbers 0 to 1, but those of the job mean cat, dog"),
        ("cat dog", 4, "its data has 4 classes, but the job's model has 3"),
    ],
)
def test_a_late_worker_with_different_labels_is_excluded_and_named(
    tmp_path: Path, labels: str, classes: int, message: str
):
    ours, theirs = reported(tmp_path / "a", "cat dog"), reported(tmp_path / "b", labels, classes=classes)
    nodes = [Owner(f"pi-{number}", classes=ours) for number in (1, 2)]
    world = CoordinatorWorld(FakeNode("cloud-1", "cloud", "cloud"), *nodes)
    world.run(1.0)
    world.submit(**JOB)
    world.run(3.0)
    nodes[1].classes = theirs
    nodes[1].restart_worker(world.now, "digits")
    world.run(20.0)
    assert sorted(world.live_tasks()) == ["server", "trainer-0"]
    assert any(message in wait["what"] for wait in world.status()["waits"]), world.status()["waits"]


@pytest.mark.parametrize(("min_rows", "slots"), [(5, [0]), (50, [])])
def test_a_node_with_few_local_rows_reports_no_class_counts(tmp_path: Path, min_rows: int, slots: list[int]):
    (tmp_path / "pets.csv").write_text("a,b,label\n" + "1,2,cat\n2,3,dog\n" * 15)
    job = job_from({"name": "pets", **JOB, "data": {**JOB["data"], "min_rows": min_rows}})
    backend = TorchBackend(job, {"trainer-0": 0}, 2, {"pets": str(tmp_path)}, env={})
    assert backend.preflight() == []
    assert backend.examples is not None and list(backend.examples.class_counts) == slots
