"""The result of one model over several sources: the coordinator takes it, and `load` gives a model that answers as the
job's last evaluation says.
"""

from __future__ import annotations

from collections.abc import Iterable
from pathlib import Path
from typing import Any

import msgspec
import numpy as np
import pytest

import fog_learning
from fog_common.wire import tensors
from fog_common.wire.api.jobs import MODEL_CARD_KEY
from fog_common.wire.tensors import layout_of
from fog_coordinator.registry.model_card import build_model_card
from fog_learning.job.sections import JobFile
from fog_learning.training.backends.torch import TorchBackend
from fog_sim.costs import OpCosts, model_costs
from fog_sim.faults import Fault, Schedule
from fog_sim.links import PRESETS
from fog_sim.world import Simulation
from support import uncut

ROUNDS = 10
SIDES = {"left": {"channels": [0, 1, 2]}, "right": {"channels": [5, 4, 3]}, "both": {"channels": [0, 8]}}
BLURRED = {"plain": "none", "blurred": "gaussian_blur", "mirrored": "horizontal_flip"}


@pytest.fixture(scope="module")
def files(tmp_path_factory: pytest.TempPathFactory) -> dict[str, str]:
    """uci-har: windows (9, 128) of 6 classes, as the real set has them; gait: the same under a name that tells no
    shape; toy: images.
    """
    folder, random = tmp_path_factory.mktemp("sets"), np.random.RandomState(3)
    y = np.arange(240) % 6
    x = (random.normal(0, 1, (6, 9, 1))[y] * 0.4 + random.normal(0, 1.5, (240, 9, 128))).astype(np.float32)
    np.savez(folder / "har.npz", x_train=x[:120], y_train=y[:120], x_test=x[120:], y_test=y[120:])
    return {
        "uci-har": str(folder / "har.npz"),
        "gait": str(folder / "har.npz"),
        "toy": str(uncut.write_toy_data(folder)),
    }


class Run:
    """A job in the simulator, and its result as files. away: a source whose node is gone from that round on."""

    def __init__(self, files: dict[str, str], folder: Path, away: tuple[str, int] | None = None, **spec: Any) -> None:
        self.backends: list[TorchBackend] = []

        def backend(job: JobFile, slots: dict[str, int], roster_size: int) -> tuple[Any, OpCosts]:
            self.backends.append(TorchBackend(job, slots, roster_size, files, threads=1, env={}, evaluates=True))
            return self.backends[-1], model_costs(job, self.backends[-1].models.spec, 0, roster_size)

        world = Simulation(3, PRESETS["lan"], backend, seed=1)
        name = world.submit({"name": "sources", "train": {"rounds": ROUNDS, "batch_size": 24, "lr": 0.2}, **spec})
        if away is not None:
            while world.status(name)["state"] != "running" or world.status(name)["round"] < away[1]:
                world.kernel.run(world.kernel.now + 0.001)
            node = build_model_card(world.coordinator.core.job_table[name]).sources[away[0]].node
            world.inject(Schedule([Fault(0.0, "power_loss", node, 6000.0)]))
        self.status = world.run(name, 900.0)
        assert self.status["state"] == "finished", self.status["line"]
        text = msgspec.json.encode(build_model_card(world.coordinator.core.job_table[name])).decode()
        self.files: dict[int, Path] = {}
        """The last round, and those that the job keeps -> their models."""
        for number, content in {
            len(self.status["history"]): world.coordinator.results[name],
            **world.coordinator.kept_models.get(name, {}),
        }.items():
            self.files[number] = folder / f"{number}.safetensors"
            self.files[number].write_bytes(b"".join(tensors.replace_metadata(content, {MODEL_CARD_KEY: text})))
        self.layout = world.coordinator.core.job_table[name].job.layout

    def reported_accuracy(self, number: int = ROUNDS) -> float:
        """The job's own evaluation of that round."""
        accuracy: float = self.status["history"][number - 1]["accuracy"]
        return accuracy

    def accuracy(self, names: Iterable[str], number: int = ROUNDS) -> float:
        """Of the loaded model of that round, on the test part as these sources see it."""
        model = fog_learning.load(self.files[number])
        held_out = {name: self.backends[0].rows.held_out(list(model.sources).index(name)) for name in names}
        scores = model({name: rows.x for name, rows in held_out.items()})
        return float((scores.argmax(1) == next(iter(held_out.values())).y).double().mean())


METHODS: dict[str, dict[str, Any]] = {
    "fpl": {"name": "fpl", "round_steps": 5, "junction": {"before": "fc2", "init": "random"}, "stages": ["head"]},
    "split": {"name": "split", "round_steps": 5, "before": "fc2"},
}


HAR: dict[str, Any] = {"model": {"name": "mlp", "hidden": [16, 8]}, "data": {"name": "uci-har", "views": SIDES}}
TOY = {
    "model": {"name": "mlp", "hidden": [16, 8], "input_shape": [1, 12, 12], "classes": 4},
    "data": {"name": "toy", "views": BLURRED},
}
GAIT = {
    "model": {"name": "mlp", "hidden": [16, 8], "input_shape": [3, 128], "classes": 6},
    "data": {"name": "gait", "views": SIDES},
}


@pytest.mark.parametrize("method", METHODS)
@pytest.mark.parametrize(
    "spec",
    [pytest.param(HAR, marks=pytest.mark.slow), pytest.param(GAIT, marks=pytest.mark.slow), TOY],
    ids=["har", "gait", "toy"],
)
def test_loaded_models_have_the_accuracy_that_their_rounds_reported(
    files: dict[str, str], tmp_path: Path, method: str, spec: dict[str, Any]
) -> None:
    run = Run(files, tmp_path, method=METHODS[method], evaluation={"keep_every": 4}, **spec)
    assert sorted(run.files) == [4, 8, ROUNDS]
    assert 0.3 < run.reported_accuracy() < 1.0, "with no row wrong, or nothing learned, the test shows nothing"
    for number, file in run.files.items():
        assert run.accuracy(spec["data"]["views"], number) == run.reported_accuracy(number)
        assert layout_of(file.read_bytes()) == run.layout


@pytest.mark.slow
@pytest.mark.parametrize("method", METHODS)
def test_without_a_source_that_left_the_model_has_the_last_reported_accuracy(
    files: dict[str, str], tmp_path: Path, method: str
) -> None:
    run = Run(files, tmp_path, away=("right", 4), method=METHODS[method], **HAR)
    assert run.status["history"][-1]["updates"] == 2
    assert run.accuracy(["left", "both"]) == run.reported_accuracy() != run.accuracy(SIDES)


@pytest.mark.slow
def test_a_source_that_never_took_part_counts_as_0_whatever_it_sees(files: dict[str, str], tmp_path: Path) -> None:
    run = Run(files, tmp_path, away=("right", 0), method=METHODS["fpl"], **HAR)
    assert {record["updates"] for record in run.status["history"]} == {2}
    assert run.accuracy(["left", "both"]) == run.accuracy(SIDES) == run.reported_accuracy()
