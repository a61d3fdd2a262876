"""Computes the parameters, bytes, time and energy of the methods (arms) that a paper compares.

Some costs follow from formulas, and the others come from simulating epochs in an LTE cell.
"""

from __future__ import annotations

from collections.abc import Mapping
from functools import partial
from typing import Any, Final

from msgspec import Struct

from fog_lab.papers.backend import open_backend
from fog_lab.papers.fixed_fleet import FixedFleet, FixedFleetResult, FixedTask, star_tasks
from fog_lab.papers.fpl.learning import ARMS, SOURCES, FiveSourceSetup
from fog_learning.core.backend import OpResult
from fog_learning.core.torch_weights import Weights
from fog_learning.data.known import known_shape
from fog_learning.methods.centralized import costs as centralized
from fog_learning.methods.vertical.costs import joint_sizes
from fog_learning.methods.vertical.settings import JointSettings
from fog_learning.models import ModelSpec, resolve_model
from fog_learning.protocols.star import traffic as fedavg
from fog_learning.validation.job_reader import resolve_method
from fog_sim.cell import Cell, Terminal
from fog_sim.exact_consensus import ExactBackend
from fog_sim.links import WIRED, CellModel, LinkModel
from fog_sim.runs.progress import progress_listener

FLOAT_BYTES: Final = 4
CELL: Final = CellModel()
SOURCE_ROLES: Final = ("source", "trainer")
"""The prefixes of the sources' node names in the simulator, which depend on the method."""


# -- by formula --------------------------------------------------------------------------------


def full_model(setup: FiveSourceSetup) -> ModelSpec:
    """Return the model as it would be on a single node."""
    return resolve_model(setup.job("SL").model, *(known_shape(setup.data) or (None, None)))


def count_parameters(setup: FiveSourceSetup, arm: str) -> int:
    """Return the number of parameters on all nodes together."""
    model, job = full_model(setup), setup.job(arm)
    _, method_settings = resolve_method(job)
    if isinstance(method_settings, JointSettings):
        return joint_sizes(job, method_settings, model, len(SOURCES)).parameters
    return model.parameters * (len(SOURCES) if "layers" in ARMS[arm] else 1)


def epoch_bytes(setup: FiveSourceSetup, arm: str, examples: int | None = None) -> float:
    """Return the bytes of tensors that cross the sources' links in an epoch, in both directions.

    `examples` is the number of examples per source and epoch, and defaults to that of the setup.
    """
    model, job = full_model(setup), setup.job(arm)
    _, method_settings = resolve_method(job)
    if isinstance(method_settings, JointSettings):
        features_per_example = sum(joint_sizes(job, method_settings, model, len(SOURCES)).features)
        example_count = setup.steps * setup.batch if examples is None else examples
        return 2.0 * FLOAT_BYTES * features_per_example * example_count  # activations up, and their gradients down
    if "layers" not in ARMS[arm]:
        return 0.0
    # With 1 local step, the traffic per step is that of a whole round.
    round_traffic = fedavg.traffic_per_step(model, len(SOURCES), 1, FLOAT_BYTES, ARMS[arm]["layers"])
    return round_traffic.up + len(SOURCES) * round_traffic.broadcast


def image_bytes(setup: FiveSourceSetup) -> float:
    """Bytes of all images with their labels, one byte a pixel: they travel once."""
    # The two 1s are the number of steps over which the upload is spread, and the bytes of a pixel.
    return centralized.traffic_per_step(full_model(setup), len(SOURCES) * setup.examples, 1, 1).total


def break_even_examples(setup: FiveSourceSetup, averaged_arm: str, joint_arm: str) -> float:
    """Return the number of examples per source and epoch above which `joint_arm` sends more than `averaged_arm`."""
    return epoch_bytes(setup, averaged_arm) / epoch_bytes(setup, joint_arm, 1)


# -- simulated ---------------------------------------------------------------------------------


class SimulatedCost(Struct, frozen=True, kw_only=True):
    """The time, traffic and energy of a part of a simulated training."""

    seconds: float
    computing_s: float
    """The seconds that the same work takes on unconstrained links."""
    bytes: float
    """Over the sources' links, up and down, with headers and acknowledgements."""
    computing_j: float
    radio_j: float

    @property
    def joules(self) -> float:
        return self.computing_j + self.radio_j

    def add_scaled(self, factor: int, other: SimulatedCost) -> SimulatedCost:
        return SimulatedCost(
            **{name: getattr(self, name) + factor * getattr(other, name) for name in self.__struct_fields__}
        )


class TrainingCost(Struct, frozen=True):
    """The cost of a training, as a linear function of its number of epochs."""

    start: SimulatedCost
    """The one-off cost, which does not depend on the number of epochs."""
    epoch: SimulatedCost

    def total_for_epochs(self, epochs: int) -> SimulatedCost:
        return self.start.add_scaled(epochs, self.epoch)


class RepeatingBackend(ExactBackend):
    """A backend that runs each op once per task, and replays its result.

    That is enough because the costs depend only on sizes and FLOPs. One value is changed each time, because identical
    tensors would be transferred only once.
    """

    def __init__(self, *args: Any, **options: Any) -> None:
        super().__init__(*args, **options)
        self._results: dict[tuple[str, str, bool], OpResult] = {}
        self._op_count = 0

    def run(self, op: str, task: str, inputs: Mapping[str, Any], params: Mapping[str, Any]) -> OpResult:
        cache_key = op, task, "defer" in params  # "defer" postpones the optimiser step, and changes the outputs
        if cache_key not in self._results:
            # One training step is enough to get outputs of the right sizes.
            outputs, metrics = super().run(op, task, inputs, {**params, "steps": 1} if "steps" in params else params)
            copies = {name: _copy_if_weights(value) for name, value in outputs.items()}
            self._results[cache_key] = copies, metrics
        outputs, metrics = self._results[cache_key]
        self._op_count += 1
        for value in outputs.values():
            if not isinstance(value, Weights):
                continue
            floats = [tensor for tensor in value.values() if tensor.is_floating_point() and tensor.dim()]
            if floats:
                first_element = (0,) * floats[0].dim()
                floats[0][first_element] = self._op_count
        return outputs, metrics


def _copy_if_weights(value: Any) -> Any:
    if isinstance(value, Weights):
        return Weights({key: tensor.detach().clone() for key, tensor in value.items()})
    return value


def simulate_training_cost(setup: FiveSourceSetup, arm: str, seed: int) -> TrainingCost:
    """Estimate the one-off and per-epoch costs from the first two epochs. `seed` places the sources in the cell."""
    with progress_listener(lambda fraction: None):  # one simulation's progress would misstate that of all three
        one_epoch_run = _simulate_epochs(setup, arm, seed, 1)
        two_epoch_run = _simulate_epochs(setup, arm, seed, 2)
        wired_run = _simulate_epochs(setup, arm, seed, 2, wired=True)

    def cost_of(run: FixedFleetResult, seconds: float, computing_s: float) -> SimulatedCost:
        # `far` holds the traffic of each node's link to other sites, which for a source is its LTE link.
        sources = [traffic for name, traffic in run.far.items() if name.startswith(SOURCE_ROLES)]
        return SimulatedCost(
            seconds=seconds,
            computing_s=computing_s,
            bytes=float(sum(traffic.total for traffic in sources)),
            computing_j=sum(run.op_joules.values()),
            radio_j=sum(traffic.transfer_j for traffic in sources),
        )

    first_end_s, second_end_s = _epoch_end_times(two_epoch_run)
    wired_first_end_s, wired_second_end_s = _epoch_end_times(wired_run)
    first_epoch = cost_of(one_epoch_run, first_end_s, wired_first_end_s)
    both_epochs = cost_of(two_epoch_run, second_end_s, wired_second_end_s)
    cost_per_epoch = both_epochs.add_scaled(-1, first_epoch)
    start_up_cost = first_epoch.add_scaled(-1, cost_per_epoch)
    return TrainingCost(start_up_cost, cost_per_epoch)


def _epoch_end_times(run: FixedFleetResult) -> tuple[float, float]:
    """Seconds after which the first and the second epoch were complete."""
    first, second = (record.closed_at for record in run.history)
    return first, second


def _simulate_epochs(setup: FiveSourceSetup, arm: str, seed: int, epochs: int, wired: bool = False) -> FixedFleetResult:
    job_file = setup.spec(arm, seed, epochs)  # a round of these jobs is one epoch
    cell = Cell(CELL, seed)

    def links(task: FixedTask) -> tuple[LinkModel | Terminal, None]:
        # The node's link to other sites, and None because it has no link within its site.
        return (WIRED if wired or task.tier == "cloud" else cell.terminal(f"source-{task.slot}")), None

    return FixedFleet(
        job_file, star_tasks(job_file, len(SOURCES)), links=links, backend=partial(open_backend, kind=RepeatingBackend)
    ).run()
