"""Turns a job file and the available nodes into placement plans, best first. Costs are modelled, and there is no I/O.

A plan gives a node to each free task. It also picks one option: a way to run the method, such as a cut between two of
the model's blocks in split learning. Its price is its cost under the job's objective.

- With one free task, every candidate node is priced with every cut, so the choice is exact.
- With several, every assignment is priced if there are few. Otherwise a greedy assignment is improved by moving one
  task at a time. The result is then good but not proven best, and an assignment may be missed if it is the only one of
  many that fits into memory.
- A method that declares no costs (`Method.demands`) is not planned here. It is placed by kind of node and memory.
"""

from __future__ import annotations

from collections.abc import Collection, Iterator, Mapping, Sequence
from functools import partial
from itertools import product, zip_longest
from math import prod
from typing import Final

from msgspec import UNSET, Struct, field
from msgspec.structs import replace

from fog_common.errors import ConfigError
from fog_common.grouping import grouped
from fog_common.ids import Id
from fog_common.wire.control.preflight_findings import BlockReport
from fog_common.wire.text import format_list
from fog_common.wire.types import (
    AnyFloat,
    Builtins,
    FleetItemsBy,
    Items,
    ItemsBy,
    Names,
    NonNegativeInt,
    ShortStr,
    Task,
    Text,
)
from fog_coordinator.planning.codec_cost import planned_chooser, with_codecs
from fog_coordinator.planning.free_tasks import MAX_EXACT_ASSIGNMENTS, FreeTask, free_tasks, worker_bytes
from fog_coordinator.planning.greedy import assign_greedily, find_feasible_assignment
from fog_coordinator.planning.training_cost import links_of, messaging_s, objective_value, step_cost
from fog_learning.core.costs.demands import Requirements, role_memory_bytes
from fog_learning.core.costs.large_models import large_model_bytes
from fog_learning.core.method import Method
from fog_learning.core.registry import method_of
from fog_learning.data.known import known_shape, known_test_examples
from fog_learning.job.node_profile import NodeProfile
from fog_learning.job.objectives import OBJECTIVES, Cost
from fog_learning.job.sections import JobFile, PlacementSection
from fog_learning.models import BlockFacts, ModelSpec, is_custom_model, model_name, resolve_model
from fog_learning.validation.job_reader import resolve_method
from fog_learning.validation.startable import check_placement

MAX_PRICING_EFFORT: Final = 4096
"""The limit on candidates x (data nodes + BASE_PRICING_EFFORT). It takes about 50 ms for a model of four blocks."""
BASE_PRICING_EFFORT: Final = 10
"""The fixed effort of pricing one candidate, expressed as a number of data nodes."""
MIN_SHORTLIST: Final = 8


def shortlist(
    candidates: Sequence[NodeProfile], data_node_names: Collection[str], objective: str, data_node_count: int
) -> list[NodeProfile]:
    """Return the candidates that are worth pricing, sorted by name.

    The effort of pricing grows with candidates x data nodes x cuts. Up to MAX_PRICING_EFFORT all candidates are kept,
    and the choice is exact. Beyond that, only the leaders by each criterion that matters to the objective are kept.
    Data nodes are ranked separately, because their own data need not cross the network.
    """
    max_candidates = max(MIN_SHORTLIST, MAX_PRICING_EFFORT // (data_node_count + BASE_PRICING_EFFORT))
    by_name = sorted(candidates, key=lambda profile: profile.node)
    if len(by_name) <= max_candidates:
        return by_name
    with_data = [profile for profile in by_name if profile.node in data_node_names]
    without_data = [profile for profile in by_name if profile.node not in data_node_names]
    shortlisted: dict[str, NodeProfile] = {}
    rankings = [
        sorted(group, key=sort_key)
        for sort_key in OBJECTIVES[objective].shortlist_keys
        for group in (with_data, without_data)
    ]
    # Take the best node of every ranking, then the second best, and so on until the list is full.
    for same_rank in zip_longest(*rankings):
        for profile in same_rank:
            if profile is not None and len(shortlisted) < max_candidates:
                shortlisted[profile.node] = profile
        if len(shortlisted) == max_candidates:
            break
    return sorted(shortlisted.values(), key=lambda profile: profile.node)


BlockReports = Sequence[BlockReport]


class PlacementPlan(Struct, frozen=True):
    """One way to run a job. Seconds, joules and bytes are of one training step, and modelled."""

    title: Text
    """A summary such as 'cut after c1, trunk on cloud-1'."""
    settings: Builtins = {}
    """Keys of the job's `method` section that the plan fixes."""
    node_by_task: FleetItemsBy[Task, Id] = field(default={}, name="places")
    """The node of each free task, by task id."""
    memory: ItemsBy[ShortStr, NonNegativeInt] = {}
    """See `Requirements.memory`."""
    seconds: AnyFloat = 0.0
    joules: AnyFloat = 0.0
    bytes: AnyFloat = 0.0
    objective_value: AnyFloat = field(default=0.0, name="value")
    """Cost under the job's objective; smaller is better."""
    phase_seconds: Items[tuple[Text, AnyFloat]] = field(default=(), name="parts")
    """Seconds by phase."""
    round_steps: NonNegativeInt = 1
    unmeasured: Names = field(default=(), name="guessed")
    """The node properties that were assumed instead of measured, such as 'pi-1: flops'."""
    assumed_energy: Names = field(default=(), name="assumed")
    """The energy parameters that nobody has configured, such as '3 W idle: pi-1, pi-2'."""
    messaging_s: AnyFloat = 0.0
    """The part of `seconds` that is the fixed overhead of messages."""
    micro_batches: NonNegativeInt = 1


class PlanningResult(Struct, frozen=True):
    """The plans that were found, or the reason why there is none."""

    plans: tuple[PlacementPlan, ...] = ()
    """The plans, best first."""
    reason: str | None = None


def can_plan(file: JobFile, block_reports: BlockReports = ()) -> bool:
    """Whether the job's costs are known. Those of a custom model are known only from a worker's `block_reports`."""
    return method_of(file).demands is not None and (not needs_measurement(file) or bool(block_reports))


def needs_measurement(file: JobFile) -> bool:
    """Whether only the workers can tell what the job's model costs."""
    return is_custom_model(file.model) or file.learner is not UNSET


def is_automatic(file: JobFile) -> bool:
    """Whether placement has something to choose."""
    return file.placement is not None or is_cut_automatic(file)


def is_cut_automatic(file: JobFile) -> bool:
    """Whether the job leaves to placement where the model is cut."""
    segments = method_of(file).segments
    return segments is not None and segments.is_cut_automatic(file)


def check_plannable(file: JobFile, method: Method) -> None:
    """Raise ConfigError if the job asks for a placement or an automatic cut that cannot be chosen."""
    check_placement(file, method)
    if is_cut_automatic(file) and can_plan(file):
        requirement_options(file, 1)


def requirement_options(file: JobFile, slots: int, block_reports: BlockReports = ()) -> tuple[Requirements, ...]:
    """Return the compute, traffic and memory requirements of each way to run the job with `slots` data slots.

    Raises:
        ConfigError: The method's costs or the data's shape are not known here, or the model cannot be cut.
    """
    method, method_settings = resolve_method(file)
    if method.demands is None:
        raise ConfigError(f"the costs of method {method.name} are not known")
    options = method.demands(
        file, method_settings, model_spec_of(file, block_reports), slots, count_test_examples(file)
    )
    if file.learner is not UNSET:  # the steps of the user's own code are unknown, so a round counts as one
        options = tuple(replace(option, steps=1) for option in options)
    declared_bytes = declared_memory(file, method)
    return tuple(replace(option, memory=declared_bytes) for option in options) if declared_bytes else options


def declared_memory(file: JobFile, method: Method) -> dict[str, int]:
    """Return the bytes that `resources.memory_mb` declares for each role's worker, or {} if it is not set."""
    if file.resources.memory_mb is None:
        return {}
    return {role.name: file.resources.memory_mb * 1_000_000 for role in method.roles}


def estimate_memory(file: JobFile, method: Method, block_reports: BlockReports = ()) -> dict[str, int]:
    """Estimate the bytes of each role's worker from the model copies that it holds (`Role.copies`).

    This is for methods that declare no costs. The result is {} if the model's size is not known here.
    """
    try:
        spec = model_spec_of(file, block_reports)
    except ConfigError:
        return {}
    torch_free_roles = method.light_roles(file)
    bytes_by_role = {}
    for role in method.roles:
        if not role.copies or not spec.block_names:
            continue
        copies = role.large_copies(file, spec) if role.large_copies and large_model_bytes(file, spec) else role.copies
        has_data = role.bound == "slot"  # such a role has one task on the node of each slot
        bytes_by_role[role.name] = role_memory_bytes(file, spec, copies, has_data, role.name in torch_free_roles)
    return bytes_by_role


def model_spec_of(file: JobFile, block_reports: BlockReports = ()) -> ModelSpec:
    """Describe the job's model.

    For a custom model or a Learner, the blocks are those that a worker has reported. The ModelSpec holds them in its
    field `told`.
    """
    if file.learner is not UNSET:
        blocks = tuple(
            BlockFacts(block.name, (), (), block.parameters, 4 * block.parameters, block.flops, 0)
            for block in block_reports
        )
        return ModelSpec(file.learner.reference, (), 0, factory=file.learner.reference, told=blocks)
    # Nodes may see different features of the same examples, called views. The job's model is sized for this one.
    feature_view = file.data.view(file.data.default_view_slot)
    default_classes = 1 if file.regression else None
    shape, classes = known_shape(file.data.name, file.regression, feature_view) or (None, default_classes)
    if not is_custom_model(file.model) or not block_reports:
        return resolve_model(file.model, shape, classes)
    outputs = file.model.get("classes") or classes or prod(block_reports[-1].output_shape)
    value_bytes = 8 if file.train.dtype == "float64" else 4
    facts = tuple(
        BlockFacts(
            block.name,
            block.input_shape,
            block.output_shape,
            block.parameters,
            block.parameters * value_bytes,
            block.flops,
            prod(block.output_shape) * value_bytes,
            block.frozen_parameters or 0,
            block.kept_values or 0,
            block.mixing,
            block.borrowed_parameters,
            block.is_tied,
            block.has_mask,
        )
        for block in block_reports
    )
    return ModelSpec(
        model_name(file.model), block_reports[0].input_shape, outputs, factory=model_name(file.model), told=facts
    )


def count_test_examples(file: JobFile) -> int:
    """Return the size of the test set, counted once for each of `data.views`, or 0 if it is not known here."""
    count = known_test_examples(file.data.name) if method_of(file).reads_data and file.learner is UNSET else 0
    return min(count, file.data.test_limit or count) * max(1, len(file.data.views))


def best_plans(
    file: JobFile,
    method: Method,
    roster: Sequence[NodeProfile],
    candidates: Sequence[NodeProfile],
    keep: int = 2,
    block_reports: BlockReports = (),
    allowed_nodes: Mapping[str, Collection[str]] | None = None,
) -> PlanningResult:
    """Return the `keep` cheapest plans, or the reason why there is none.

    Args:
        candidates: The nodes on which free tasks may run, in any number.
        block_reports: What a worker has measured of a custom model.
        allowed_nodes: The candidates to which each task is restricted. A task that is not listed may use any.
    """
    try:
        options = requirement_options(file, len(roster), block_reports)
    except ConfigError as error:
        return PlanningResult(reason=str(error))
    if file.compression is not None:
        value_count = model_spec_of(file, block_reports).parameters
        if chooser := planned_chooser(file, value_count, options[0].cycle[0], roster):
            options = tuple(with_codecs(option, chooser) for option in options)
    tasks = free_tasks(file, method)
    if not tasks or not candidates or (not roster and method.role_names("slot")):
        return PlanningResult(reason=f"no node could run {tasks[0].task}" if tasks else "nothing is to be placed")
    search = PlanSearch(file, method, options, roster, candidates, allowed_nodes or {})
    found_plans = search.plans_for_many_tasks(keep) if len(tasks) > 1 else search.plans_for_one_task(keep)
    return PlanningResult(tuple(found_plans), None if found_plans else search.describe_shortage())


class PlanSearch:
    """Prices the possible placements of one job."""

    def __init__(
        self,
        file: JobFile,
        method: Method,
        options: Sequence[Requirements],
        roster: Sequence[NodeProfile],
        all_candidates: Sequence[NodeProfile],
        allowed_nodes: Mapping[str, Collection[str]],
    ) -> None:
        """Shortlist the nodes for each task. `all_candidates` may include nodes with too little memory."""
        self.placement = placement = file.placement or PlacementSection()
        self.options = options
        self.data_roles = method.role_names("slot")
        self.tasks = tasks = free_tasks(file, method)
        self.is_chain = method.is_chain
        self.taken_nodes: Collection[str] | None = None
        """If it is set, each free task needs a node of its own, which is none of these."""
        self.roster = roster
        self.all_candidates = all_candidates
        self.links = links_of((*roster, *all_candidates))  # the network connections between the nodes
        self.data_nodes = {profile.node for profile in roster}
        effort = len(roster) + BASE_PRICING_EFFORT * (len(options) // 2)  # many cuts count like more data nodes
        self.candidates_by_task: dict[str, list[NodeProfile]] = {}
        for task in tasks:
            fitting = [
                profile
                for profile in all_candidates
                if task.task not in allowed_nodes or profile.node in allowed_nodes[task.task]
                if any(self._fits_memory(option, {task.task: profile}) for option in options)
            ]
            self.candidates_by_task[task.task] = shortlist(fitting, self.data_nodes, placement.objective, effort)

    def plans_for_one_task(self, keep: int) -> list[PlacementPlan]:
        """Price every candidate with every cut of the model. Ties go to the earlier node, then to the earlier cut."""
        # `blocks` is the number of blocks before the cut, or None if the model is not cut.
        cuts = {option.blocks: option for option in self.options if option.blocks}
        options = self.options[:1] if self.options[0].blocks is None else [cuts[blocks] for blocks in sorted(cuts)]
        task = self.tasks[0].task
        options = list(filter(self._data_tasks_fit, options))
        combinations = ((option, {task: profile}) for profile in self.candidates_by_task[task] for option in options)
        priced = [
            (price, option, assignment)
            for option, assignment in combinations
            if (price := self._price(option, assignment)) is not None
        ]
        priced.sort(key=lambda item: item[0])
        return [self._build_plan(option, assignment) for _, option, assignment in priced[:keep]]

    def plans_for_many_tasks(self, keep: int) -> list[PlacementPlan]:
        """Return the cheapest plans. The parts of a chain share a node only if there is no other way."""
        for taken_nodes in (self.data_nodes, (), None) if self.is_chain else (None,):
            self.taken_nodes = taken_nodes
            if plans := self._cheapest_plans(keep):
                break
        return plans

    def _cheapest_plans(self, keep: int) -> list[PlacementPlan]:
        priced: list[tuple[float, int, tuple[str, ...], dict[str, NodeProfile]]] = []
        for option_index, option in enumerate(self.options):
            if not self._data_tasks_fit(option):
                continue
            prices: dict[tuple[str, ...], tuple[float, dict[str, NodeProfile]]] = {}
            for assignment in self._assignments_to_price(option, prices):
                nodes = tuple(profile.node for profile in assignment.values())
                if nodes not in prices and (price := self._price(option, assignment)) is not None:
                    prices[nodes] = price, assignment
            priced += [(price, option_index, names, assignment) for names, (price, assignment) in prices.items()]
        priced.sort(key=lambda item: item[:3])  # by price, then option, then the nodes' names
        return [
            self._build_plan(self.options[option_index], assignment) for _, option_index, _, assignment in priced[:keep]
        ]

    def _assignments_to_price(
        self, option: Requirements, prices: Mapping[tuple[str, ...], tuple[float, dict[str, NodeProfile]]]
    ) -> Iterator[dict[str, NodeProfile]]:
        """Yield all assignments if there are few, and otherwise those that a local search visits.

        The search starts from the greedy assignment and moves one task at a time. The caller records each yielded
        assignment in `prices`, and the search continues from the best of them until none improves.
        """
        names = [task.task for task in self.tasks]
        if prod(len(self.candidates_by_task[name]) for name in names) <= MAX_EXACT_ASSIGNMENTS:
            yield from (
                dict(zip(names, assignment, strict=True))
                for assignment in product(*(self.candidates_by_task[name] for name in names))
            )
            return
        task_flops = [(task.task, self._task_flops(option, task)) for task in self.tasks]
        current = assign_greedily(task_flops, self.candidates_by_task, partial(self._price, option))
        if current is None:
            largest_first = sorted(self.tasks, key=lambda task: -_task_bytes(option, task))
            fits = partial(self._fits_memory, option)
            current = find_feasible_assignment(
                [task.task for task in largest_first], self.candidates_by_task, fits, 2 * MAX_EXACT_ASSIGNMENTS
            )
        best_price: float | None = None
        while current is not None:
            current = {name: current[name] for name in names}
            yield current
            for name in names:
                yield from ({**current, name: profile} for profile in self.candidates_by_task[name])
            best = min(prices.values(), key=lambda item: item[0], default=None)
            if best is None or (best_price is not None and best[0] >= best_price):
                return
            best_price, current = best

    def _task_flops(self, option: Requirements, task: FreeTask) -> float:
        phases = (*option.cycle, *option.beside, *option.round)
        return sum(phase.flops * phase.often for phase in phases if phase.role in (task.task, task.role.name))

    def _cost(self, option: Requirements, assignment: Mapping[str, NodeProfile]) -> Cost:
        return step_cost(option, self._profiles_by_role(assignment), self.links)

    def _profiles_by_role(self, assignment: Mapping[str, NodeProfile]) -> dict[str, Sequence[NodeProfile]]:
        """Return the nodes of each role. `assignment` may be partial."""
        profiles_by_role: dict[str, Sequence[NodeProfile]] = dict.fromkeys(self.data_roles, self.roster)
        for role in dict.fromkeys(task.role.name for task in self.tasks):
            profiles_by_role[role] = [
                assignment[task.task] for task in self.tasks if task.role.name == role and task.task in assignment
            ]
        return {task: [profile] for task, profile in assignment.items()} | profiles_by_role

    def _price(self, option: Requirements, assignment: Mapping[str, NodeProfile]) -> float | None:
        if not self._fits_memory(option, assignment):
            return None
        return objective_value(self._cost(option, assignment), self.placement)

    def _fits_memory(self, option: Requirements, assignment: Mapping[str, NodeProfile]) -> bool:
        nodes = {profile.node: profile for profile in assignment.values()}
        if self.taken_nodes is not None and len(nodes.keys() - self.taken_nodes) < len(assignment):
            return False
        return all(
            profile.memory_bytes is None or self._needed_bytes(option, assignment, profile) <= profile.memory_bytes
            for profile in nodes.values()
        )

    def _needed_bytes(self, option: Requirements, assignment: Mapping[str, NodeProfile], profile: NodeProfile) -> int:
        """Return the memory of the job's worker."""
        needs = [
            _task_bytes(option, task)
            for task in self.tasks
            if task.task in assignment and assignment[task.task].node == profile.node
        ]
        if profile.node in self.data_nodes:  # one worker for all tasks
            needs.append(self._data_worker_bytes(option))
        return worker_bytes(needs)

    def _data_tasks_fit(self, option: Requirements) -> bool:
        needed_bytes = self._data_worker_bytes(option)
        return all(profile.memory_bytes is None or needed_bytes <= profile.memory_bytes for profile in self.roster)

    def _data_worker_bytes(self, option: Requirements) -> int:
        """Return the memory of a worker with all data tasks of a slot."""
        return worker_bytes(option.memory.get(role, 0) for role in self.data_roles)

    def _build_plan(self, option: Requirements, assignment: Mapping[str, NodeProfile]) -> PlacementPlan:
        cost = self._cost(option, assignment)
        profiles_by_node = {profile.node: profile for profile in (*assignment.values(), *self.roster)}
        profiles = [profiles_by_node[name] for name in sorted(profiles_by_node)]
        task_locations = [f"{task} on {profile.node}" for task, profile in assignment.items()]
        return PlacementPlan(
            title=", ".join(filter(None, (option.title, *task_locations))),
            settings=dict(option.settings),
            node_by_task={task: profile.node for task, profile in assignment.items()},
            memory=dict(option.memory),
            seconds=cost.seconds,
            joules=cost.joules,
            bytes=cost.bytes,
            objective_value=objective_value(cost, self.placement),
            phase_seconds=cost.phase_seconds,
            messaging_s=messaging_s(option, self._profiles_by_role(assignment), self.links),
            micro_batches=option.cycle[0].parts,
            round_steps=option.round_steps,
            unmeasured=tuple(
                f"{profile.node}: {', '.join(profile.unmeasured_fields)}"
                for profile in profiles
                if profile.unmeasured_fields
            ),
            assumed_energy=_describe_assumed_energy(profiles),
        )

    def describe_shortage(self) -> str:
        """Explain why nothing fits, as in 'server needs 900 MB, largest free is 512 MB on pi-1'."""
        options = [option for option in self.options if self._data_tasks_fit(option)]
        if not options:
            least = min(self.options, key=self._data_worker_bytes)
            role = max(self.data_roles, key=lambda role: least.memory.get(role, 0), default="")
            needed_bytes = self._data_worker_bytes(least)
            too_small = [
                profile
                for profile in self.roster
                if profile.memory_bytes is not None and profile.memory_bytes < needed_bytes
            ]
            return describe_memory_shortage(role, needed_bytes, too_small)
        unplaceable = [task for task in self.tasks if not self.candidates_by_task[task.task]]
        task = (unplaceable or self.tasks)[0]
        option = min(options, key=lambda option: _task_bytes(option, task))
        largest = max(self.all_candidates, key=_free_memory_sort_key)
        if not unplaceable and len(self.tasks) > 1:
            needed_bytes = worker_bytes(_task_bytes(option, other) for other in self.tasks)
            return describe_memory_shortage(
                ", ".join(other.task for other in self.tasks) + " together", needed_bytes, [largest]
            )
        return describe_memory_shortage(task.task, self._needed_bytes(option, {task.task: largest}, largest), [largest])


def _task_bytes(option: Requirements, task: FreeTask) -> int:
    return option.memory.get(task.task) or option.memory.get(task.role.name, 0)


def describe_memory_shortage(task_name: str, needed_bytes: int, profiles: Sequence[NodeProfile]) -> str:
    largest = max(profiles, key=_free_memory_sort_key)
    return (
        f"{task_name} needs {needed_bytes / 1e6:.0f} MB, "
        f"largest free is {(largest.memory_bytes or 0) / 1e6:.0f} MB on {largest.node}"
    )


ENERGY_UNITS: Final = {"idle_w": "W idle", "core_w": "W more while computing", "byte_j": "J per byte"}


def _describe_assumed_energy(profiles: Sequence[NodeProfile]) -> tuple[str, ...]:
    """List the assumed energy parameters, grouping the nodes that have the same value."""
    nodes = grouped(
        (f"{getattr(profile, name):g} {unit}", profile.node)
        for name, unit in ENERGY_UNITS.items()
        for profile in profiles
        if name in profile.assumed_energy_fields
    )
    return tuple(f"{assumption}: {format_list(names, 6)}" for assumption, names in nodes.items())


def _free_memory_sort_key(profile: NodeProfile) -> tuple[int, str]:
    return profile.memory_bytes or 0, profile.node
