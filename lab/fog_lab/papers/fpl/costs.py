"""Parameters, bytes, time and energy of the methods that the FPL paper compares: by formula, and from epochs in a simulated LTE cell."""

from __future__ import annotations

from collections.abc import Mapping
from functools import partial
from typing import Any, Final

from msgspec import Struct

from fog_lab.papers.backend import open_ops
from fog_lab.papers.fpl.learning import ARMS, SOURCES, FiveSources
from fog_lab.papers.stage import Finished, Stage, StageTask, star
from fog_learning.core.backend import OpResult
from fog_learning.core.torch_weights import Weights
from fog_learning.data.known import known_shape
from fog_learning.models import ModelSpec, resolve_model
from fog_learning.protocols.star import traffic as fedavg
from fog_learning.research.centralized import costs as centralized
from fog_learning.research.vertical.costs import sizes
from fog_learning.research.vertical.settings import JointSettings
from fog_learning.validation.job_reader import resolve_method
from fog_sim.cell import Cell, Terminal
from fog_sim.exact_consensus import ExactBackend
from fog_sim.links import WIRED, CellModel, LinkModel
from fog_sim.runs.progress import listening

FLOAT: Final = 4
CELL: Final = CellModel()
SENDERS: Final = ("source", "trainer")
"""Roles of the tasks at the sources."""


# -- by formula --------------------------------------------------------------------------------


def whole_model(setup: FiveSources) -> ModelSpec:
    """The model as one node would have it."""
    return resolve_model(setup.job("SL").model, *(known_shape(setup.data) or (None, None)))


def parameters(setup: FiveSources, arm: str) -> int:
    """Of all nodes together."""
    spec, job = whole_model(setup), setup.job(arm)
    _, plan = resolve_method(job)
    if isinstance(plan, JointSettings):
        return sizes(job, plan, spec, len(SOURCES)).parameters
    return spec.parameters * (len(SOURCES) if "layers" in ARMS[arm] else 1)


def epoch_bytes(setup: FiveSources, arm: str, examples: int | None = None) -> float:
    """Bytes of tensors of an epoch over the sources' links, up and down. examples: of a source in an epoch; None: all of the setup."""
    spec, job = whole_model(setup), setup.job(arm)
    _, plan = resolve_method(job)
    if isinstance(plan, JointSettings):
        return 2.0 * FLOAT * sum(sizes(job, plan, spec, len(SOURCES)).features) * (setup.steps * setup.batch if examples is None else examples)
    if "layers" not in ARMS[arm]:
        return 0.0
    each = fedavg.per_step(spec, len(SOURCES), 1, FLOAT, ARMS[arm]["layers"])
    return each.up + len(SOURCES) * each.cast


def image_bytes(setup: FiveSources) -> float:
    """Bytes of all images with their labels, one byte a pixel: they travel once."""
    return centralized.per_step(whole_model(setup), len(SOURCES) * setup.examples, 1, 1).total


def break_even(setup: FiveSources, averaged: str, joint: str) -> float:
    """Examples per source and epoch from which on `joint` sends more in an epoch than `averaged`."""
    return epoch_bytes(setup, averaged) / epoch_bytes(setup, joint, 1)


# -- simulated ---------------------------------------------------------------------------------


class Expense(Struct, frozen=True, kw_only=True):
    seconds: float
    computing_s: float
    """Seconds that the same takes on links without limits."""
    bytes: float
    """Over the sources' links, up and down, with headers and acknowledgements."""
    computing_j: float
    radio_j: float

    @property
    def joules(self) -> float:
        return self.computing_j + self.radio_j

    def plus(self, times: int, other: Expense) -> Expense:
        return Expense(**{name: getattr(self, name) + times * getattr(other, name) for name in self.__struct_fields__})


class TrainingExpense(Struct, frozen=True):
    start: Expense
    """What comes once."""
    epoch: Expense

    def of(self, epochs: int) -> Expense:
        return self.start.plus(epochs, self.epoch)


class RepeatingBackend(ExactBackend):
    """Gives the first results of each op again and again: bytes, seconds and joules depend on sizes and FLOPs alone.

    One value differs each time, because equal tensors would travel only once.
    """

    def __init__(self, *args: Any, **options: Any) -> None:
        super().__init__(*args, **options)
        self._results: dict[tuple[str, str, bool], OpResult] = {}
        self._runs = 0

    def run(self, op: str, task: str, inputs: Mapping[str, Any], numbers: Mapping[str, Any]) -> OpResult:
        kind = op, task, "defer" in numbers  # a deferred step has other outputs
        if kind not in self._results:
            outputs, said = super().run(op, task, inputs, {**numbers, "steps": 1} if "steps" in numbers else numbers)
            copies = {
                name: Weights({key: tensor.detach().clone() for key, tensor in value.items()}) if isinstance(value, Weights) else value
                for name, value in outputs.items()
            }
            self._results[kind] = copies, said
        outputs, said = self._results[kind]
        self._runs += 1
        for value in outputs.values():
            floats = [tensor for tensor in value.values() if tensor.is_floating_point() and tensor.dim()] if isinstance(value, Weights) else []
            if floats:
                floats[0][(0,) * floats[0].dim()] = self._runs
        return outputs, said


def expense(setup: FiveSources, arm: str, seed: int) -> TrainingExpense:
    """From the first two epochs. seed: of the places of the sources in the cell."""
    with listening(lambda fraction: None):  # the progress of one stage is not that of all three
        one, two, wired = _simulated(setup, arm, seed, 1), _simulated(setup, arm, seed, 2), _simulated(setup, arm, seed, 2, wired=True)

    def spent(run: Finished, seconds: float, computing_s: float) -> Expense:
        sources = [moved for name, moved in run.far.items() if name.startswith(SENDERS)]
        return Expense(
            seconds=seconds,
            computing_s=computing_s,
            bytes=float(sum(moved.total for moved in sources)),
            computing_j=sum(run.op_joules.values()),
            radio_j=sum(moved.transfer_j for moved in sources),
        )

    first, both = map(spent, (one, two), _closed(two), _closed(wired))
    epoch = both.plus(-1, first)
    return TrainingExpense(first.plus(-1, epoch), epoch)


def _closed(run: Finished) -> tuple[float, float]:
    """Seconds after which the first and the second epoch were complete."""
    first, second = (record.closed_at for record in run.history)
    return first, second


def _simulated(setup: FiveSources, arm: str, seed: int, rounds: int, wired: bool = False) -> Finished:
    spec, cell = setup.spec(arm, seed, rounds), Cell(CELL, seed)

    def links(task: StageTask) -> tuple[LinkModel | Terminal, None]:
        return (WIRED if wired or task.tier == "cloud" else cell.terminal(f"source-{task.slot}")), None

    return Stage(spec, star(spec, len(SOURCES)), links=links, backend=partial(open_ops, kind=RepeatingBackend)).run()
