"""From a job and the nodes that are there to plans, the best first. Pure; every figure in a plan is modelled.

One free task: every place is priced with every cut of the model, so the choice is exact.
Several free tasks: every assignment where there are few, else planning.greedy and single moves that make it better; then
the choice is good but not proven best, and a memory that only one of many assignments respects may be missed.
A method without demands is placed by tier and memory.
"""

from __future__ import annotations

from collections.abc import Collection, Iterator, Mapping, Sequence
from functools import partial
from itertools import product, zip_longest
from math import prod
from typing import Annotated, Final

from msgspec import UNSET, Meta, Struct
from msgspec.structs import replace

from fog_common.errors import ConfigError
from fog_common.ids import Id
from fog_common.wire.control.preflight_findings import BlockReport
from fog_common.wire.text import listed
from fog_common.wire.types import FEW, MANY, AnyFloat, Builtins, Names, Task, Text, Whole, Word
from fog_coordinator.planning.free_tasks import MOST_ASSIGNMENTS, FreeTask, free_tasks, worker_bytes
from fog_coordinator.planning.greedy import greedy, room_for_all
from fog_coordinator.planning.training_cost import links_of, messaging_s, step_cost, value
from fog_learning.core.costs.demands import Demands, role_bytes
from fog_learning.core.costs.large_models import large_bytes
from fog_learning.core.method import Method
from fog_learning.core.registry import method_of
from fog_learning.data.known import known_shape, known_test_examples
from fog_learning.job.node_profile import Place
from fog_learning.job.objectives import OBJECTIVES, Cost
from fog_learning.job.sections import JobFile, Placing
from fog_learning.models import BlockFacts, ModelSpec, is_own, model_name, resolve_model
from fog_learning.validation.job_reader import resolve_method
from fog_learning.validation.startable import check_placement

MOST_PRICED: Final = 4096
"""Candidates times (data nodes + BASE): about 50 ms of the coordinator's time for a model of four blocks."""
BASE: Final = 10
"""Fixed effort of a price, in data nodes."""
FEWEST: Final = 8


def shortlist(candidates: Sequence[Place], owners: Collection[str], objective: str, data_nodes: int) -> list[Place]:
    """Which nodes are priced when there are too many to price all of them.

    A step's price looks at every data node and grows with candidates x data nodes x cuts. Up to MOST_PRICED all candidates are priced and the
    choice is exact; beyond, a few leaders of everything that can make a node the best choice are: not exact, but never blind to what the objective
    asks for.

    candidates: all that fit, in any order. owners: nodes with data, whose own bytes stay at home. The result is in order of names.
    """
    most = max(FEWEST, MOST_PRICED // (data_nodes + BASE))
    every = sorted(candidates, key=lambda place: place.node)
    if len(every) <= most:
        return every
    at_home = [place for place in every if place.node in owners]
    elsewhere = [place for place in every if place.node not in owners]
    kept: dict[str, Place] = {}
    # the first by each measure in turns, those of nodes with data beside those of the others
    for turn in zip_longest(*(sorted(group, key=leader) for leader in OBJECTIVES[objective].leaders for group in (at_home, elsewhere))):
        for place in turn:
            if place is not None and len(kept) < most:
                kept[place.node] = place
        if len(kept) == most:
            break
    return sorted(kept.values(), key=lambda place: place.node)


Told = Sequence[BlockReport]


class Plan(Struct, frozen=True):
    """One way to run a job. Seconds, joules and bytes are of one training step, and modelled."""

    title: Text
    """'cut after c1, trunk on cloud-1'."""
    settings: Builtins = {}
    """Keys of the job's `method` section that the plan fixes."""
    places: Annotated[dict[Task, Id], Meta(max_length=MANY)] = {}
    """Task id -> node, of the free tasks."""
    memory: Annotated[dict[Word, Whole], Meta(max_length=FEW)] = {}
    """role -> bytes of its worker."""
    seconds: AnyFloat = 0.0
    joules: AnyFloat = 0.0
    bytes: AnyFloat = 0.0
    value: AnyFloat = 0.0
    """Cost under the job's objective; smaller is better."""
    parts: Annotated[tuple[tuple[Text, AnyFloat], ...], Meta(max_length=FEW)] = ()
    """Seconds by phase."""
    round_steps: Whole = 1
    guessed: Names = ()
    """Figures that were not measured: 'pi-1: flops'."""
    assumed: Names = ()
    """Watts and joules that nobody has configured: '3 W at rest: pi-1, pi-2'."""
    messaging_s: AnyFloat = 0.0
    """Of `seconds`, the fixed costs of the messages."""


class Planned(Struct, frozen=True):
    plans: tuple[Plan, ...] = ()
    """The best first."""
    why: str | None = None
    """Why there is none."""


def can_plan(file: JobFile, told: Told = ()) -> bool:
    """told: what a worker has found out about a user's own module, whose costs nobody knows before."""
    return method_of(file).demands is not None and (not is_measured(file) or bool(told))


def is_measured(file: JobFile) -> bool:
    """Whether only the workers can tell what the job's model costs."""
    return is_own(file.model) or file.learner is not UNSET


def is_automatic(file: JobFile) -> bool:
    """Whether placement has something to choose."""
    return file.placement is not None or _cut_is_open(file)


def _cut_is_open(file: JobFile) -> bool:
    """Whether the job leaves to placement where the model is cut."""
    segments = method_of(file).segments
    return segments is not None and segments.is_open(file)


def check(file: JobFile, method: Method) -> None:
    """ConfigError if the job asks for a choice that cannot be made."""
    check_placement(file, method)
    if _cut_is_open(file):
        ways(file, 1)


def ways(file: JobFile, slots: int, told: Told = ()) -> tuple[Demands, ...]:
    """ConfigError if the shape of the data is not known here, or the model cannot be cut."""
    method, plan = resolve_method(file)
    if method.demands is None:
        raise ConfigError(f"the costs of method {method.name} are not known")
    options = method.demands(file, plan, model_of(file, told), slots, test_examples(file))
    if file.learner is not UNSET:  # its steps are unknown, so a round counts as one
        options = tuple(replace(option, steps=1) for option in options)
    asked = told_memory(file, method)
    return tuple(replace(option, memory=asked) for option in options) if asked else options


def told_memory(file: JobFile, method: Method) -> dict[str, int]:
    """role -> bytes of its worker, as the job file says for all; {} if it does not."""
    return {} if file.resources.memory_mb is None else {role.name: file.resources.memory_mb * 1_000_000 for role in method.roles}


def memory_of(file: JobFile, method: Method) -> dict[str, int]:
    """role -> bytes of its worker by `Role.copies`, for a method without demands; {} if the model's size is not known here."""
    try:
        spec = model_of(file)
    except ConfigError:
        return {}
    light = method.light_roles(file)
    return {
        role.name: role_bytes(
            file,
            spec,
            role.large_copies(file, spec) if role.large_copies and large_bytes(file, spec) else role.copies,
            role.bound == "slot",
            role.name in light,
        )
        for role in method.roles
        if role.copies and spec.blocks
    }


def model_of(file: JobFile, told: Told = ()) -> ModelSpec:
    if file.learner is not UNSET:
        blocks = tuple(BlockFacts(each.name, (), (), each.parameters, 4 * each.parameters, each.flops, 0) for each in told)
        return ModelSpec(file.learner.reference, (), 0, factory=file.learner.reference, told=blocks)
    shape, classes = known_shape(file.data.name, file.regression, file.data.view(file.data.plain)) or (None, 1 if file.regression else None)
    if not is_own(file.model) or not told:
        return resolve_model(file.model, shape, classes)
    outputs = file.model.get("classes") or classes or prod(told[-1].output_shape)
    size = 8 if file.train.dtype == "float64" else 4
    facts = tuple(
        BlockFacts(
            each.name,
            each.input_shape,
            each.output_shape,
            each.parameters,
            each.parameters * size,
            each.flops,
            prod(each.output_shape) * size,
            each.frozen or 0,
        )
        for each in told
    )
    return ModelSpec(model_name(file.model), told[0].input_shape, outputs, factory=model_name(file.model), told=facts)


def test_examples(file: JobFile) -> int:
    count = known_test_examples(file.data.name) if method_of(file).reads_data and file.learner is UNSET else 0
    return min(count, file.data.test_limit or count) * max(1, len(file.data.views))


def plans(
    file: JobFile,
    method: Method,
    roster: Sequence[Place],
    candidates: Sequence[Place],
    keep: int = 2,
    told: Told = (),
    only: Mapping[str, Collection[str]] | None = None,
) -> Planned:
    """roster: places of the data slots. candidates: where free tasks may be, any number of them. only: task -> names of those it may be on;
    a task that is not named there may be on any."""
    try:
        options = ways(file, len(roster), told)
    except ConfigError as error:
        return Planned(why=str(error))
    tasks = free_tasks(file, method)
    data = tuple(role.name for role in method.roles if role.bound == "slot")
    if not tasks or not candidates or (data and not roster):
        return Planned(why=f"no node could run {tasks[0].task}" if tasks else "nothing is to be placed")
    table = _Table(file.placement or Placing(), options, data, tasks, tuple(roster), tuple(candidates), only or {})
    found = table.several(keep) if len(tasks) > 1 else table.single(keep)
    return Planned(tuple(found), None if found else table.memory_sentence())


class _Table:
    """The prices of one job."""

    def __init__(
        self,
        rules: Placing,
        options: Sequence[Demands],
        data: tuple[str, ...],
        tasks: tuple[FreeTask, ...],
        roster: tuple[Place, ...],
        everywhere: tuple[Place, ...],
        only: Mapping[str, Collection[str]],
    ) -> None:
        """everywhere: all candidates, also those without room."""
        self.rules, self.options, self.data, self.tasks = rules, options, data, tasks
        self.roster, self.everywhere = roster, everywhere
        self.links = links_of((*roster, *everywhere))
        self.owners = {place.node for place in roster}
        self.open: dict[str, list[Place]] = {}
        for task in tasks:
            allowed = [place for place in everywhere if task.task not in only or place.node in only[task.task]]
            roomy = [place for place in allowed if any(self._has_room(option, {task.task: place}) for option in options)]
            self.open[task.task] = shortlist(roomy, self.owners, rules.objective, len(roster))

    def single(self, keep: int) -> list[Plan]:
        """One free task: each place with each cut of the model. Among equal prices the earlier place wins, then the earlier cut."""
        cuts = {option.blocks: option for option in self.options if option.blocks}
        options = self.options[:1] if self.options[0].blocks is None else [cuts[blocks] for blocks in sorted(cuts)]
        task, options = self.tasks[0].task, list(filter(self._fronts_fit, options))
        ways = ((option, {task: place}) for place in self.open[task] for option in options)
        priced = [(price, option, places) for option, places in ways if (price := self._price(option, places)) is not None]
        priced.sort(key=lambda item: item[0])
        return [self._plan(option, places) for _, option, places in priced[:keep]]

    def several(self, keep: int) -> list[Plan]:
        """Of each way to run the method: every assignment of few, else the greedy one and those that differ from it in one task at a time."""
        priced: list[tuple[float, int, tuple[str, ...], dict[str, Place]]] = []
        for number, option in enumerate(self.options):
            if not self._fronts_fit(option):
                continue
            seen: dict[tuple[str, ...], tuple[float, dict[str, Place]]] = {}
            for places in self._assignments(option, seen):
                self._see(option, places, seen)
            priced += [(price, number, names, places) for names, (price, places) in seen.items()]
        priced.sort(key=lambda item: item[:3])
        return [self._plan(self.options[number], places) for _, number, _, places in priced[:keep]]

    def _assignments(self, option: Demands, seen: Mapping[tuple[str, ...], tuple[float, dict[str, Place]]]) -> Iterator[dict[str, Place]]:
        """Assignments worth a price. seen: assignments that have one; the search goes on from the best of them."""
        names = [task.task for task in self.tasks]
        if prod(len(self.open[name]) for name in names) <= MOST_ASSIGNMENTS:
            yield from (dict(zip(names, places, strict=True)) for places in product(*(self.open[name] for name in names)))
            return
        demanding = [(task.task, self._work(option, task.role.name)) for task in self.tasks]
        standing = greedy(demanding, self.open, lambda places: self._price(option, places))
        if standing is None:
            largest = sorted(self.tasks, key=lambda task: -option.memory.get(task.role.name, 0))
            fits = partial(self._has_room, option)
            standing = room_for_all([task.task for task in largest], self.open, fits, 2 * MOST_ASSIGNMENTS)
        value: float | None = None
        while standing is not None:
            standing = {name: standing[name] for name in names}
            yield standing
            for name in names:
                yield from ({**standing, name: place} for place in self.open[name])
            best = min(seen.values(), key=lambda item: item[0], default=None)
            if best is None or (value is not None and best[0] >= value):
                return
            value, standing = best

    def _see(self, option: Demands, places: dict[str, Place], seen: dict[tuple[str, ...], tuple[float, dict[str, Place]]]) -> None:
        key = tuple(place.node for place in places.values())
        if key not in seen and (price := self._price(option, places)) is not None:
            seen[key] = price, places

    def _work(self, option: Demands, role: str) -> float:
        return sum(phase.flops * phase.often for phase in (*option.cycle, *option.beside, *option.round) if phase.role == role)

    def _cost(self, option: Demands, places: Mapping[str, Place]) -> Cost:
        return step_cost(option, self._where(places), self.links)

    def _where(self, places: Mapping[str, Place]) -> dict[str, Sequence[Place]]:
        """places: of all free tasks, or of some, while others are not placed yet."""
        where: dict[str, Sequence[Place]] = dict.fromkeys(self.data, self.roster)
        for role in dict.fromkeys(task.role.name for task in self.tasks):
            where[role] = [places[task.task] for task in self.tasks if task.role.name == role and task.task in places]
        return where

    def _price(self, option: Demands, places: Mapping[str, Place]) -> float | None:
        return value(self._cost(option, places), self.rules) if self._has_room(option, places) else None

    def _has_room(self, option: Demands, places: Mapping[str, Place]) -> bool:
        nodes = {place.node: place for place in places.values()}
        return all(place.memory_bytes is None or self._need(option, places, place) <= place.memory_bytes for place in nodes.values())

    def _need(self, option: Demands, places: Mapping[str, Place], place: Place) -> int:
        """Bytes of the worker on a place with the free tasks that are to be there."""
        needs = [option.memory.get(task.role.name, 0) for task in self.tasks if task.task in places and places[task.task].node == place.node]
        if place.node in self.owners:  # one worker for all tasks
            needs.append(self._front(option)[1])
        return worker_bytes(needs)

    def _fronts_fit(self, option: Demands) -> bool:
        _, need = self._front(option)
        return all(place.memory_bytes is None or need <= place.memory_bytes for place in self.roster)

    def _front(self, option: Demands) -> tuple[str, int]:
        """(the data role that needs most, bytes of a worker with all data tasks of a slot)."""
        role = max(self.data, key=lambda role: option.memory.get(role, 0), default="")
        return role, worker_bytes(option.memory.get(role, 0) for role in self.data)

    def _plan(self, option: Demands, places: Mapping[str, Place]) -> Plan:
        cost = self._cost(option, places)
        where = {item.node: item for item in (*places.values(), *self.roster)}
        return Plan(
            title=", ".join(filter(None, (option.title, *(f"{task} on {place.node}" for task, place in places.items())))),
            settings=dict(option.settings),
            places={task: place.node for task, place in places.items()},
            memory=dict(option.memory),
            seconds=cost.seconds,
            joules=cost.joules,
            bytes=cost.bytes,
            value=value(cost, self.rules),
            parts=cost.parts,
            messaging_s=messaging_s(option, self._where(places), self.links),
            round_steps=option.round_steps,
            guessed=tuple(f"{name}: {', '.join(item.guessed)}" for name, item in sorted(where.items()) if item.guessed),
            assumed=_assumed([item for _, item in sorted(where.items())]),
        )

    def memory_sentence(self) -> str:
        """Why nothing fits, with the numbers: '{task} needs 900 MB, largest free is 512 MB on pi-1'."""
        options = [option for option in self.options if self._fronts_fit(option)]
        if not options:
            role, need = min(((self._front(option)) for option in self.options), key=lambda item: item[1])
            return short_of_memory(role, need, [place for place in self.roster if place.memory_bytes is not None and place.memory_bytes < need])
        tight = [task for task in self.tasks if not self.open[task.task]]
        task = (tight or self.tasks)[0]
        option = min(options, key=lambda option: option.memory.get(task.role.name, 0))
        largest = max(self.everywhere, key=_free)
        if not tight and len(self.tasks) > 1:
            need = worker_bytes(option.memory.get(each.role.name, 0) for each in self.tasks)
            return short_of_memory(", ".join(each.task for each in self.tasks) + " together", need, [largest])
        return short_of_memory(task.task, self._need(option, {task.task: largest}, largest), [largest])


def short_of_memory(what: str, need: int, places: Sequence[Place]) -> str:
    largest = max(places, key=_free)
    return f"{what} needs {need / 1e6:.0f} MB, largest free is {(largest.memory_bytes or 0) / 1e6:.0f} MB on {largest.node}"


UNITS: Final = {"idle_w": "W idle", "core_w": "W more while computing", "byte_j": "J per byte"}


def _assumed(places: Sequence[Place]) -> tuple[str, ...]:
    """Nodes with the same figure together."""
    nodes: dict[str, list[str]] = {}
    for name, unit in UNITS.items():
        for place in places:
            if name in place.assumed:
                nodes.setdefault(f"{getattr(place, name):g} {unit}", []).append(place.node)
    return tuple(f"{figure}: {listed(names, 6)}" for figure, names in nodes.items())


def _free(place: Place) -> tuple[int, str]:
    return place.memory_bytes or 0, place.node
