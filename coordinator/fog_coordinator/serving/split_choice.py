"""Chooses the helpers and the chains of one entry in split inference, from the latest reports. Does no I/O.

A chain is the sequence of tasks that a request passes, with the blocks that each computes. A hop is its step to a
helper, and a cut the point in the model at which that happens. An entry has one current chain per model version. The
version's export is its ONNX form, whose `borders` has one item per block, by the block's name.

- The first chain is a guess, or the entry alone. Once its nodes have measured blocks and links, the best chain replaces
  it at once.
- A model that no node has ample room for gets the chain with the best pace instead, and keeps it until it breaks.
- A broken chain (a node leaves, fails or may no longer see the data) is replaced at once. If the entry has no fallback,
  a spare takes over the lost blocks, so that no other node has to fetch any.
- A helper that has failed to load a version is not tried again for RETRY_S.
- Any other change must be cheaper by the job's margin, for its hold time longer than it is not (hysteresis).
- A replaced chain keeps its blocks loaded until the entry reports that no request is in flight on it.
- Where the nodes lack room for two versions, they load only the one that should answer, and only fetch the other.
"""

from __future__ import annotations

from collections.abc import Callable, Iterable, Iterator, Mapping, Sequence
from itertools import permutations
from typing import Final

from msgspec.structs import replace

from fog_common.ids import TIERS
from fog_common.wire.serving.deployment import Export
from fog_common.wire.serving.split import MAX_HOPS, Hop, SegmentChain, SplitState
from fog_common.wire.text import printable
from fog_common.wire.types import MAX_SAFE_INTEGER
from fog_coordinator.placement.eligible import is_available
from fog_coordinator.planning.inference_cost import ChainCostModel, ServingTask
from fog_coordinator.planning.paced_chain import has_paced_chain, paced_hops
from fog_coordinator.serving.chain_refusal import WAITS, no_chain_reason
from fog_coordinator.serving.segment_nodes import HelperPool, block_capacity_bytes
from fog_coordinator.state.jobs.assignments import Assignment
from fog_coordinator.state.jobs.job import Job
from fog_coordinator.state.jobs.serving_reports import failed_versions, serving_state
from fog_coordinator.state.nodes.node import Node
from fog_coordinator.state.nodes.node_table import NodeTable
from fog_coordinator.state.problem_texts import merge_problems
from fog_coordinator.state.serving.served import ServedVersion, ServingJobState
from fog_coordinator.state.serving.splits import MAX_OLDER_CHAINS, CutChoice, EntryCuts, HelperFailure
from fog_learning.job.sections import PlacementSection
from fog_learning.serving.inference.split_settings import AUTO, blocks_memory_bytes, joint_memory_bytes

MAX_MEASUREMENT_WAIT_S: Final = 60.0
"""The longest that a first chain waits for measurements."""
MAX_START_WAIT_S: Final = 12.0
"""The longest that an entry without a fallback waits for its helpers' workers, before it gets a chain without them."""
RETRY_S: Final = 30.0
"""How long a helper's failure to load a version is remembered."""
SILENCE_MARGIN_S: Final = 2.0
"""A silent helper is given up this long before the earliest time at which its node could count as offline."""
STARTING_REASON: Final = "its worker does not run yet"
ENDED_REASON: Final = "its worker has ended"
EMPTY_REPORT: Final = SplitState()


def describe_chain(job: Job, chain: SegmentChain, export: Export) -> str:
    """Describe a chain by its block names and nodes, as in 'conv1 on pi-1, conv2 to output on cloud-1'."""
    names = list(export.borders)
    parts = []
    for task in chain.tasks:
        if (blocks := chain.blocks_of(task, export.block_count)) and (
            assignment := job.assignment_of(task)
        ) is not None:
            if len(blocks) == export.block_count:
                span = "all blocks" if names else "the whole model"
            else:
                first, last = names[blocks[0]], names[blocks[-1]]
                span = first if first == last else f"{first} to {last}"
            parts.append(f"{span} on {assignment.node}")
    return ", ".join(parts)


class CutChooser:
    """Reviews the helpers and chains of one available entry. An instance is used for a single review."""

    def __init__(
        self,
        now: float,
        job: Job,
        assignment: Assignment,
        *,
        node_table: NodeTable,
        pool: HelperPool,
        placement: PlacementSection,
        utilisation: Mapping[str, float],
    ) -> None:
        """Prepare the review of the entry whose task is `assignment`.

        Args:
            pool: The nodes that could be helpers. It counts how many entries use each (`entry_counts`).
            utilisation: For each helper task, the fraction of its time that it computes for other entries.
        """
        assert job.serving is not None and job.split_state is not None
        self._now = now
        self._job = job
        self._task = assignment.task
        self._node = node_table.by_name[assignment.node]
        self._serving = job.serving
        self._split_state = job.split_state
        """Shared by all entries. `plan` has the job's settings for cuts, `capacities` each task's memory for blocks."""
        self._node_table = node_table
        self._pool = pool
        self._placement = placement
        self._utilisation = utilisation
        self._cuts = self._split_state.entries.setdefault(assignment.task, EntryCuts())
        """This entry's helpers, and its chain for each version."""
        self.log_lines: list[str] = []
        """The lines that the caller should add to the job's log."""
        self.compute_s: dict[str, float] = {}
        """For each task, the seconds that it computes for one input row of this entry."""

    def update_cuts(self) -> bool:
        """Choose the chains and assign new helpers. Return whether anything changed that the nodes must be sent."""
        cuts = self._cuts
        serving = self._serving
        old_state = self._published_state()
        assigned_versions = serving.versions_of(self._node.node)
        shortlist = self._assign_shortlist()
        for task in (self._task, *cuts.helpers, *shortlist):
            known, capacity = (
                self._split_state.capacities.get(task),
                block_capacity_bytes(self._job, self._node_of(task)),
            )
            lacks_chain = any(choice.reason for choice in cuts.versions.values())
            if known is None or (lacks_chain and capacity > known) or not cuts.versions.keys() >= {*assigned_versions}:
                self._split_state.capacities[task] = capacity
        served_versions = {served.version: served for served in serving.all_versions}
        for version in dict.fromkeys([*assigned_versions, *cuts.versions]):
            choice = cuts.versions.setdefault(version, CutChoice(self._now, waits_for_room=bool(cuts.versions)))
            if version in assigned_versions:
                self._choose_chain(choice, served_versions[version], shortlist)
            else:
                self._replace_chain(choice, None)
            report = self._report(self._task)
            used_chain_keys = {*report.active_chains, *report.draining_chains} if version in served_versions else set()
            choice.older_chains = [
                chain
                for chain in choice.older_chains
                if chain.key in used_chain_keys and chain != choice.chain and not self._policy_refusal(chain)
            ]
            del choice.older_chains[:-MAX_OLDER_CHAINS]
            if version not in assigned_versions and not choice.older_chains:
                del cuts.versions[version]
        compares = serving.rollout is not None and serving.rollout.versions_for(self._node.node).shadow
        streams = compares and not self._split_state.fits_all_blocks(self._task, serving.active.export)
        share_memory(serving, cuts, self._node.node, streams, self._report)
        in_use = {hop.task for choice in cuts.versions.values() for chain in choice.chains for hop in chain.hops}
        self._pool.entry_counts.subtract(cuts.helpers)
        cuts.helpers = self._sort_by_tier({*shortlist, *in_use})
        self._pool.entry_counts.update(cuts.helpers)
        return old_state != self._published_state()

    def _published_state(self) -> object:
        """Return a comparable snapshot of what the nodes are sent about this entry."""
        versions = {
            version: (list(choice.chains), choice.reason, choice.measured, choice.failed_attempt, choice.waits_for_room)
            for version, choice in self._cuts.versions.items()
        }
        capacities = [self._split_state.capacities.get(task) for task in (self._task, *self._cuts.helpers)]
        return capacities, list(self._cuts.helpers), versions

    def _assign_shortlist(self) -> list[str]:
        """Return the tasks of the best candidate helpers, and add those to the job that are not part of it yet."""
        pool = self._pool
        nodes = pool.shortlist(self._node, self._cuts.helpers, self._helper_count())
        for node in nodes:
            if not self._job.assignment_index.on_node(node.node):
                self._job.assignment_index.append(pool.new_assignment(node))
        return [pool.task_id_on(node) for node in nodes]

    def _helper_count(self) -> int:
        """Return how many helpers the job asks for or the model needs, with a spare if the entry has no fallback."""
        plan, pool, export = self._split_state.plan, self._pool, self._serving.active.export
        count = max(plan.helpers, len(plan.cuts))
        entry = pool.serving_task(self._node, self._node, self._task)
        if 2 * blocks_memory_bytes(export, range(export.block_count)) <= entry.capacity_bytes:
            return count
        if chains := [choice.chain for choice in self._cuts.versions.values() if choice.chain]:
            count = max(count, *(len(chain.hops) for chain in chains))
        if plan.cut == AUTO and not (chains and all(map(self._is_whole, chains))):
            while count < MAX_HOPS and len(nodes := pool.shortlist(self._node, self._cuts.helpers, count)) == count:
                helpers = [pool.serving_task(self._node, node, pool.task_id_on(node)) for node in nodes]
                if has_paced_chain(export, plan, entry, helpers):
                    break
                count += 1
        return count + 1

    def _is_whole(self, chain: SegmentChain) -> bool:
        return all(is_available(self._node_of(task)) for task in chain.tasks)

    def _choose_chain(self, choice: CutChoice, served: ServedVersion, shortlist: list[str]) -> None:
        """Keep or replace the chain of one version, by the rules in the module's docstring."""
        current = choice.chain
        runs_alone = self._split_state.fits_all_blocks(self._task, served.export)
        tasks = self._sort_by_tier({*shortlist, *(current.tasks[1:] if current is not None else ())})
        problems = {task: reason for task in tasks if (reason := self._helper_problem(task, served))}
        usable = [self._serving_task(task, served) for task in (self._task, *tasks) if task not in problems]
        cost_model = self._cost_model(served, usable)
        is_tight = not any(self._split_state.fits_all_blocks(each.task, served.export) for each in usable)
        is_auto = self._split_state.plan.cut == AUTO
        seeks_pace = is_auto and is_tight and self._placement.objective not in ("bytes", "energy")
        best = None if seeks_pace else cost_model.best_chain()
        choice.is_paced = is_auto and best is None
        broken_reason = None
        if current is not None:
            broken_reason = self._policy_refusal(current) or self._first_problem(current, problems)
        awaits_helper = STARTING_REASON in problems.values()
        if (current is None or broken_reason) and not runs_alone:
            # A worker that starts, or restarts on a node that has its blocks, is worth a short wait.
            lost = [problems[task] for task in problems if current is None or task in current.tasks]
            restarts = awaits_helper if current is None else {STARTING_REASON, ENDED_REASON}.issuperset(lost or [""])
            waits = is_auto and restarts and self._now < choice.first_chosen_at + MAX_START_WAIT_S
            best = self._chain_without_fallback(choice, served, cost_model, usable, waits)
        elif choice.is_paced:
            choice.first_chosen_at = self._now
        measured = (
            choice.measured
            or choice.is_paced
            or self._now >= choice.first_chosen_at + MAX_MEASUREMENT_WAIT_S
            or self._is_measured(served, shortlist)
        )
        # Without a working chain, take the best one at once. If that would be a guess, the entry runs alone if it can.
        if current is None or broken_reason:
            if not measured and is_auto and runs_alone:
                best = SegmentChain(self._task, served.version)
            if best is None and current is not None and self._may_recover(current, served):
                return
            self._change_chain(choice, served, best, broken_reason)
            choice.reason = "" if best is not None else printable(self._no_chain_reason(served.export, problems), 1000)
            choice.awaits_helper = awaits_helper
            may_pass = bool(problems) or choice.reason.startswith(WAITS)
            others_fit = not may_pass and any(each.chain for each in self._cuts.versions.values())
            failed = (
                best is None
                and not awaits_helper
                and (others_fit or any(self._load_failure(task, served.version) for task in problems))
            )
            # `attempt` rises with each rollout of a version, and with each retry of one.
            choice.failed_attempt = self._serving.attempt if failed else None
            if best is None and not awaits_helper:
                choice.first_chosen_at = self._now
        elif best is not None and measured and fit_together(self._serving, [current, best]):
            # A chain that was chosen before the measurements is replaced without hysteresis.
            margin, hold_s = self._placement.hysteresis(serves=True) if choice.measured else (0.0, 0.0)
            current_price, best_price = cost_model.price(current), cost_model.price(best)
            if choice.hysteresis.should_switch_despite_noise(
                self._now, current_price, best_price, margin=margin, hold_s=hold_s
            ):
                self._change_chain(
                    choice, served, best, f"{1 - best_price / current_price:.0%} better by the measurements"
                )
        choice.measured = measured and (choice.measured or choice.chain is not None)
        if choice.chain is not None:
            cost = cost_model.cost(choice.chain)
            choice.predicted = (
                min(cost.seconds, MAX_SAFE_INTEGER),
                min(cost.joules, MAX_SAFE_INTEGER),
                min(cost.bytes, MAX_SAFE_INTEGER),
            )
            self.compute_s = self.compute_s or cost_model.compute_s(choice.chain)

    def _chain_without_fallback(
        self, choice: CutChoice, served: ServedVersion, costs: ChainCostModel, tasks: list[ServingTask], waits: bool
    ) -> SegmentChain | None:
        """Prefer the cuts that the nodes hold already, for this entry or another. While it `waits`, make no others."""
        entry, *helpers = tasks
        entries = [self._cuts, *(self._split_state.entries.values() if choice.is_paced else ())]
        known = [choice.chain, *(each.chain for cuts in entries for each in cuts.versions.values())]
        for hops in with_spares(known, [helper.task for helper in helpers]):
            if costs.allows(chain := SegmentChain(self._task, served.version, hops)):
                return chain
        if waits:
            return None
        if not choice.is_paced:
            return costs.best_chain()
        # Entries that share helpers need the same cuts, so these suit the smallest entry if they can.
        smallest = replace(entry, capacity_bytes=min([entry.capacity_bytes, *self._pool.entry_capacities]))
        export, plan = served.export, self._split_state.plan
        hops = paced_hops(export, plan, smallest, helpers) or paced_hops(export, plan, entry, helpers)
        return chain if costs.allows(chain := SegmentChain(self._task, served.version, hops)) else None

    def _change_chain(
        self, choice: CutChoice, served: ServedVersion, chain: SegmentChain | None, reason: str | None
    ) -> None:
        if chain != choice.chain:
            description = "has no chain" if chain is None else f"runs {describe_chain(self._job, chain, served.export)}"
            suffix = f": {reason}" if reason else ""
            self.log_lines.append(f"{self._serving.model}:{served.version} of {self._node.node} {description}{suffix}")
            self._replace_chain(choice, chain)
            if chain is None:
                choice.older_chains = []

    def _replace_chain(self, choice: CutChoice, chain: SegmentChain | None) -> None:
        choice.older_chains = choice.chains
        choice.chain = chain
        choice.predicted = None
        choice.hysteresis.better_plan = ""

    def _cost_model(self, served: ServedVersion, tasks: list[ServingTask]) -> ChainCostModel:
        byte_inputs = self._report(self._task).byte_inputs
        # `byte_inputs` says that the inputs are integers from 0 to 255. Until that is reported, assume it of images,
        # which are the inputs with more than two axes that are not windows of a time series.
        if byte_inputs is None:
            byte_inputs = len(served.export.signature.inputs[0].shape) > 2 and not served.export.signature.windows
        return ChainCostModel(
            served.version,
            served.export,
            served.exits,
            tasks,
            plan=self._split_state.plan,
            placement=self._placement,
            byte_inputs=byte_inputs,
        )

    def _serving_task(self, task: str, served: ServedVersion) -> ServingTask:
        report, split_state = self._report(task), self._split_state
        is_shared = task != self._task and not split_state.fits_all_blocks(task, served.export)
        others = (cuts.versions.get(served.version) for cuts in split_state.entries.values() if cuts is not self._cuts)
        chains = (
            [each.chain for each in others if each and each.chain and task in each.chain.tasks] if is_shared else []
        )
        return replace(
            self._pool.serving_task(self._node, self._node_of(task), task),
            block_s=report.block_s.get(served.version, {}),
            links=report.links,
            utilisation=self._utilisation.get(task, 0.0),
            held_blocks=frozenset(at for chain in chains for at in chain.blocks_of(task, served.export.block_count)),
        )

    def _is_measured(self, served: ServedVersion, helpers: list[str]) -> bool:
        """Whether every task has timed its blocks, and its links to the tasks after it.

        A task's `split` lists the blocks that it has been told to load.
        """
        split_state = self._split_state
        tasks = [self._task, *self._sort_by_tier(set(helpers))]
        if not set(helpers).issubset(self._cuts.helpers):
            return False
        for index, task in enumerate(tasks):
            if index == 0:
                split = split_state.entry_split(task, served.version, served.export)
            else:
                split = split_state.segment_split(task, served.version, served.export)
            report = self._report(task)
            profiled_s = report.block_s.get(served.version)
            if (
                profiled_s is None
                or not profiled_s.keys() >= set(split.blocks)
                or not report.links.keys() >= set(tasks[index + 1 :])
            ):
                return False
        return bool(self._cuts.versions[served.version].chain) or len(tasks) > 1

    def _helper_problem(self, task: str, served: ServedVersion) -> str | None:
        """Return why a helper cannot be used for the version now, or None if it can."""
        node = self._node_of(task)
        if reason := self._pool.refusal(self._node, node) or self._load_failure(task, served.version):
            return reason
        silent_s = self._now - node.last_message_at  # most heartbeats of a quiet node are empty
        if silent_s > self._node_table.min_offline_after_s - SILENCE_MARGIN_S and not node.slow_heartbeats:
            return "has fallen silent"
        if self._assignment_of(task).incarnation:  # the incarnation is 0 unless a worker runs the task
            return None
        worker = node.workers.get(self._job.id)
        return ENDED_REASON if worker is not None and worker.phase == "exited" else STARTING_REASON

    def _load_failure(self, task: str, version: int) -> str | None:
        """Return why a helper cannot fetch or load the version, or None.

        A failure is remembered for RETRY_S, or until the next rollout attempt or the next incarnation of the helper's
        worker.
        """
        node = self._node_of(task)
        failures = self._split_state.failures
        state = serving_state(self._job, node)
        attempt = self._serving.attempt
        attempt_key = (attempt, self._assignment_of(task).incarnation)
        if state is not None and state.attempt == attempt:
            reason = failed_versions(self._job, node).get(version)
            if reason is not None:
                failures[task, version] = HelperFailure(reason or "no reason given", self._now + RETRY_S, attempt_key)
        failure = failures.get((task, version))
        if failure is not None and failure.attempt_key == attempt_key and self._now < failure.retry_at:
            return failure.reason
        return None

    def _may_recover(self, chain: SegmentChain, served: ServedVersion) -> bool:
        """Whether a broken chain is only waiting for a node or a worker to come back."""
        nodes = {task: self._node_of(task) for task in chain.tasks[1:]}
        is_leaving = any(node.leaving or self._pool.topology_refusal(self._node, node) for node in nodes.values())
        return not (
            is_leaving or self._policy_refusal(chain) or any(self._load_failure(task, served.version) for task in nodes)
        )

    def _policy_refusal(self, chain: SegmentChain) -> str | None:
        """Return why a helper of the chain may not see the inputs or activations that it would get, or None."""
        refusals = {
            hop.task: self._pool.policy_refusal(self._node, self._node_of(hop.task), inputs=inputs)
            for hop in chain.hops
            for inputs in [self._serving.export_of(chain.version).carries_inputs(hop.first_block)]
        }
        return self._first_problem(chain, refusals)

    def _first_problem(self, chain: SegmentChain, problems: Mapping[str, str | None]) -> str | None:
        for task in chain.tasks:
            if reason := problems.get(task):
                return f"{self._node_of(task).node}: {printable(reason, 300)}"
        return None

    def _no_chain_reason(self, export: Export, problems: Mapping[str, str]) -> str:
        by_node = {self._node_of(task).node: reason for task, reason in problems.items()}
        if STARTING_REASON in problems.values():
            return WAITS + "; ".join(merge_problems(by_node.items()))
        return no_chain_reason(self._pool, self._node, self._node_table, export, self._split_state.plan, by_node)

    def _sort_by_tier(self, tasks: set[str]) -> list[str]:
        return sorted(tasks, key=lambda task: (TIERS.index(self._node_of(task).profile.tier), task))

    def _assignment_of(self, task: str) -> Assignment:
        return self._job.assignment_index.by_task[task]

    def _node_of(self, task: str) -> Node:
        return self._node_table.by_name[self._assignment_of(task).node]

    def _report(self, task: str) -> SplitState:
        state = serving_state(self._job, self._node_of(task))
        return EMPTY_REPORT if state is None or state.split is None else state.split


def with_spares(chains: Iterable[SegmentChain | None], helpers: Sequence[str]) -> Iterator[tuple[Hop, ...]]:
    """Yield the hops of these chains, with unused `helpers` in place of any others. No other node then fetches a block."""
    for hops in dict.fromkeys(chain.hops for chain in chains if chain is not None and chain.hops):
        lost = [hop.task for hop in hops if hop.task not in helpers]
        for spares in permutations([task for task in helpers if all(task != hop.task for hop in hops)], len(lost)):
            moves = dict(zip(lost, spares, strict=True))
            yield tuple(Hop(moves.get(hop.task, hop.task), hop.first_block) for hop in hops)


def fit_together(serving: ServingJobState, chains: Sequence[SegmentChain]) -> bool:
    def fits(task: str) -> bool:
        own = [(serving.export_of(chain.version), chain) for chain in chains if task in chain.tasks]
        needed_bytes = joint_memory_bytes((export, chain.blocks_of(task, export.block_count)) for export, chain in own)
        return serving.split_state is not None and needed_bytes <= serving.split_state.capacities.get(task, 0)

    return len(chains) < 2 or all(map(fits, {task for chain in chains for task in chain.tasks}))


def share_memory(
    serving: ServingJobState, cuts: EntryCuts, node: str, streams: bool, report_of: Callable[[str], SplitState]
) -> None:
    """If an entry's chains do not fit side by side, drop the older ones, and let one of its two versions wait.

    An entry that `streams` the versions to compare them needs its spare memory for that.
    """
    choices, versions = cuts.versions, serving.versions_of(node)
    if not fit_together(serving, [chain for choice in choices.values() for chain in choice.chains]):
        choices = cuts.versions = {version: choices[version] for version in versions}
        for choice in choices.values():
            choice.older_chains = []
    placed = [(choices[version], chain) for version in versions if (chain := choices[version].chain)]
    for choice, chain in placed:
        holders = (task for task in chain.tasks if chain.blocks_of(task, serving.export_of(chain.version).block_count))
        choice.is_fetched = all(chain.version in report_of(task).stored_versions for task in holders)
    waiting = None
    if len(placed) > 1 and (streams or not fit_together(serving, [chain for _, chain in placed])):
        (active, _), (standby, _) = placed
        waiting = active if active.waits_for_room and not active.is_fetched else standby
    for choice in choices.values():
        choice.waits_for_room = choice is waiting
