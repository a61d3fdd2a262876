"""A source that joins a running job changes no output, and one that leaves counts as zeros. A job that cannot be
trained is refused before the first step.
"""

from __future__ import annotations

from pathlib import Path
from typing import Any

import numpy as np
import pytest
import torch
from msgspec.structs import replace

from fog_common.errors import ConfigError, OpError
from fog_learning.core.torch_weights import Weights
from fog_learning.job.sections import Data, Evaluation, JobFile, job_spec
from fog_learning.training.backends.torch import TorchBackend
from fog_learning.validation.job_reader import job_from
from support import uncut
from support.inline import InlineRun
from support.reference_network import job_for


@pytest.fixture(scope="module")
def toy(tmp_path_factory: pytest.TempPathFactory) -> Path:
    return uncut.write_toy_data(tmp_path_factory.mktemp("toy"))


def backend_of(job: JobFile, toy: Path, sources: int = 3) -> TorchBackend:
    return TorchBackend(job, {f"source-{slot}": slot for slot in range(sources)}, sources, {"toy": str(toy)}, env={})


class Model:
    """A trained model of three sources, and the outputs that its junction side gives for a fixed batch."""

    def __init__(self, toy: Path, init: str) -> None:
        job = job_for("cnn", "adam", 3, steps=20, junction={"before": "f1", "init": init}, stages=["head"])
        self.backend = backend_of(job, toy)
        inline = InlineRun(job, self.backend, 3)
        inline.run()
        self.whole = inline.weights()
        self.weights = Weights(
            {name: tensor for name, tensor in self.whole.items() if name.startswith(("junction.", "f1."))}
        )
        self.features = {}
        for slot in range(3):
            branch = Weights(
                {
                    name.removeprefix(f"branches.{slot}."): value
                    for name, value in self.whole.items()
                    if name.startswith(f"branches.{slot}.")
                }
            )
            given, _ = self.backend.run("branch_forward", "", {"weights": branch}, {"slot": slot, "step": 1})
            self.features[f"features{slot}"] = given["features"]

    def output(self, weights: Weights, *slots: int) -> torch.Tensor:
        rows = Weights({"labels": torch.zeros(140, dtype=torch.uint8), "ids": torch.arange(140)})
        features = {f"features{slot}": self.features[f"features{slot}"] for slot in slots}
        given, _ = self.backend.run(
            "segment_forward", "", {"weights": weights, "rows": rows, **features}, {"segment": 0, "step": 1}
        )
        return given["features"]["z"]  # type: ignore[no-any-return]


@pytest.mark.thorough
@pytest.mark.parametrize("init", ["average", "random", "first"])
def test_a_source_that_joins_changes_no_output(toy: Path, init: str) -> None:
    model = Model(toy, init)
    before = model.output(model.weights, 0, 1)
    assert not torch.allclose(model.output(model.weights, 0, 1, 2), before, atol=1e-3), "the third source counts"
    given, _ = model.backend.run("resize_junction", "", {"weights": model.weights}, {"add2": 1})
    assert torch.allclose(model.output(given["weights"], 0, 1, 2), before, atol=1e-6)


def test_a_source_that_is_forgotten_changes_no_output(toy: Path) -> None:
    model = Model(toy, "average")
    before = model.output(model.weights, 0, 1)
    given, _ = model.backend.run("resize_junction", "", {"weights": model.weights}, {"drop2": 1})
    assert "junction.columns.2" not in given["weights"]
    assert torch.equal(model.output(given["weights"], 0, 1), before)


def test_a_source_that_leaves_counts_as_zeros(toy: Path) -> None:
    model = Model(toy, "average")
    zeros = Weights({"z": torch.zeros_like(model.features["features2"]["z"])})
    without = model.output(model.weights, 0, 1)
    model.features["features2"] = zeros
    assert torch.allclose(model.output(model.weights, 0, 1, 2), without, atol=1e-6)


def test_a_job_trains_with_a_single_source(toy: Path) -> None:
    job = job_for("mlp", "sgd", 1, steps=10)
    inline = InlineRun(job, backend_of(job, toy, 1), 1)
    inline.run()
    assert len(inline.measured["loss"]) == 10


@pytest.mark.thorough
@pytest.mark.parametrize("wire", ["float16", "int8", {"quantize": 4}])
def test_features_may_be_rounded_on_the_wire(toy: Path, wire: Any) -> None:
    losses = []
    for each in ("float32", wire):
        job = job_for("mlp", "sgd", 2, steps=20, wire=each)
        inline = InlineRun(job, backend_of(job, toy, 2), 2)
        inline.run()
        losses.append(inline.measured["loss"])
    assert 0 < max(abs(a - b) / a for a, b in zip(*losses, strict=True)) < 0.01


# -- bad input -----------------------------------------------------------------------------


def spec(**method: Any) -> dict[str, Any]:
    views = {"front": "none", "back": "horizontal_flip"}
    return {
        "name": "bad",
        "method": {"name": "fpl", **method},
        "model": {"name": "cnn"},
        "data": {"name": "digits", "views": views},
    }


@pytest.mark.parametrize(
    ("method", "message"),
    [
        (
            {"junction": {"before": "f7"}},
            "method.junction.before: the model has no block 'f7'; it has c1, c2, f1, head",
        ),
        (
            {"junction": {"before": 4}},
            "method.junction.before: 4 leaves no block after them; the model has c1, c2, f1, head",
        ),
        ({"junction": {"before": "c1"}}, "method.junction.before: 'c1' leaves no block on the sources"),
        (
            {"junction": {"before": "f1"}, "stages": ["c2"]},
            "method.stages: c2 must be in the model's order and come after f1",
        ),
        ({"labels": "side"}, "method.labels: 'side': unknown source; allowed: back, front, junction"),
        ({"stages": ["f7"]}, "method.stages: the model has no block 'f7'"),
        (
            {"round_steps": 20, "save_every": 30},
            "method.save_every: expected a multiple of method.round_steps (20), got 30",
        ),
    ],
)
def test_an_invalid_junction_or_stage_is_refused_in_the_job_file(method: dict[str, Any], message: str) -> None:
    with pytest.raises(ConfigError) as refused:
        job_from(spec(**method))
    assert message in str(refused.value)


def test_sources_with_conflicting_labels_or_no_common_example_are_refused(toy: Path) -> None:
    job = job_for("mlp", "sgd", 2)
    backend = backend_of(job, toy, 2)
    rows = [backend.run("branch_init", "", {}, {"slot": slot})[0]["rows"] for slot in range(2)]
    rows[1]["labels"][3] = (rows[1]["labels"][3] + 1) % 4
    with pytest.raises(OpError, match="1 examples have other labels on one source than on another; the first has id"):
        backend.run("align", "", {"rows0": rows[0], "rows1": rows[1]}, {})
    rows[1]["ids"] += 10_000
    with pytest.raises(OpError, match="the source of slot 0 has no example in common with any other"):
        backend.run("align", "", {"rows0": rows[0], "rows1": rows[1]}, {})


@pytest.mark.parametrize("labels", ["view-1", "junction"])
def test_labels_from_one_source_or_the_junction_give_the_same_losses(toy: Path, labels: str) -> None:
    losses = []
    for each in ("", labels):
        job = job_for("mlp", "sgd", 2, steps=10, labels=each)
        inline = InlineRun(job, backend_of(job, toy, 2), 2)
        inline.run()
        losses.append(inline.measured["loss"])
    assert losses[0] == losses[1]


@pytest.mark.parametrize("share", [0, 5])
def test_sources_with_local_data_evaluate_the_branches_that_they_keep_training(
    toy: Path, tmp_path: Path, share: int
) -> None:
    files = dict(np.load(toy / "toy.npz" if toy.is_dir() else toy))
    np.savez(tmp_path / "mine.npz", x=files["x_train"], y=files["y_train"], id=np.arange(140) + 1000)
    views = job_for("mlp", "adam", 2, steps=20, share_branches_every=share)
    job = replace(views, data=Data("mine", local=True), evaluation=Evaluation("federated", holdout=0.25))
    backend = TorchBackend(job, {"source-0": 0, "source-1": 1}, 2, {"mine": str(tmp_path / "mine.npz")}, env={})
    inline = InlineRun(job, backend, 2)
    inline.run()
    reported, full_model = inline.closed_rounds[2].numbers, inline.weights()
    junction = inline.machines["junction"]
    rows = inline._value("junction", junction.held_out_examples)  # type: ignore[attr-defined]
    assert len(rows["ids"]) == 35, "a quarter of all 140"
    parts: dict[str, Any] = {
        "rows": rows,
        "segment0": Weights({name: value for name, value in full_model.items() if not name.startswith("branches.")}),
    }
    for slot in range(2):
        branch = Weights(
            {
                name.removeprefix(f"branches.{slot}."): value
                for name, value in full_model.items()
                if name.startswith(f"branches.{slot}.")
            }
        )
        held = backend.run(
            "branch_held", "", {"weights": branch, "ids": Weights({"ids": rows["ids"]})}, {"slot": slot}
        )[0]["features"]
        parts |= {f"branch{slot}": branch, f"held{slot}": held}
    _, numbers = backend.run("joint_rate", "", parts, {})
    assert reported["accuracy"] == numbers["accuracy"]
    assert reported["rated_loss"] == pytest.approx(numbers["loss"], rel=1e-6)


def test_rows_without_ids_are_refused_by_the_preflight(tmp_path: Path) -> None:
    (tmp_path / "sensor.csv").write_text("a,b,label\n" + "".join(f"{i % 7},{i % 3},{i % 2}\n" for i in range(60)))
    plain = job_from(
        {
            **spec(),
            "model": {"name": "mlp", "input_shape": [2], "classes": 2},
            "data": {"name": "sensor", "local": True},
            "nodes": {"count": 2},
            "evaluation": {"where": "none"},
        }
    )
    backend = TorchBackend(
        replace(plain, name="local"), {"source-0": 0}, 2, {"sensor": str(tmp_path / "sensor.csv")}, env={}
    )
    assert any("ids" in problem for problem in backend.preflight()), backend.preflight()
    assert job_spec(plain)["data"]["local"]
