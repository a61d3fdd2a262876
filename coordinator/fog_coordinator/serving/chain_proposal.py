"""Refuses a served model that fits none of its nodes, and proposes the chain that does. Does no I/O.

A proposal comes from a trial job and the chooser of running jobs, so it is the chain that the job then gets.
"""

from __future__ import annotations

from itertools import product
from typing import Final

from msgspec.structs import replace

from fog_common.wire.api.plans import PROPOSED_CHAIN
from fog_coordinator.placement.eligible import capability_refusal, is_available
from fog_coordinator.registry.registry import ModelRegistry
from fog_coordinator.serving.batch_memory import fit_to_node
from fog_coordinator.serving.chain_refusal import WAITS
from fog_coordinator.serving.members import assign_first_nodes, memory_with_sources
from fog_coordinator.serving.segment_nodes import HelperPool
from fog_coordinator.serving.sources import selected_nodes, source_refusals
from fog_coordinator.serving.split_choice import CutChooser, describe_chain
from fog_coordinator.serving.versions import new_serving_state
from fog_coordinator.state.jobs.job import Job, new_job
from fog_coordinator.state.nodes.node_table import NodeTable
from fog_coordinator.state.problem_texts import merge_problems
from fog_coordinator.state.serving.memory import NodeMemory
from fog_learning.core.method import Method
from fog_learning.job.sections import JobFile, Nodes, NodeSelector, PlacementSection, job_spec
from fog_learning.serving.inference.split_settings import AUTO

MAX_TRIED_ENTRIES: Final = 4
MAX_DRY_RUN_ENTRIES: Final = 100
"""The most entries for which a trial chooses helpers."""


def choose_chains(now: float, job: Job, file: JobFile, method: Method, table: NodeTable) -> dict[str, tuple[str, str]]:
    """Give a trial job its helpers, and return each entry's chain and why it has none. A fallback gives it both."""
    outcomes: dict[str, tuple[str, str]] = {}
    if job.serving is None or (state := job.split_state) is None or not state.plan.is_cut:
        return outcomes
    version, export = job.serving.active.version, job.serving.active.export
    pool, placement = HelperPool(job, file, method, table), file.placement or PlacementSection()
    for entry in job.assignments[:MAX_DRY_RUN_ENTRIES]:
        for _ in range(2):  # the first review assigns the helpers, and the second finds their workers running
            CutChooser(now, job, entry, node_table=table, pool=pool, placement=placement, utilisation={}).update_cuts()
            for helper in job.assignment_index.without_slot:
                helper.incarnation = 1
        split = state.entry_split(entry.task, version, export)
        outcomes[entry.node] = describe_chain(job, split.chains[0], export) if split.chains else "", split.reason
        if sum(bool(reason) for _, reason in outcomes.values()) == MAX_TRIED_ENTRIES:
            break
    return outcomes


def misfit_reason(
    now: float, job: Job, file: JobFile, method: Method, table: NodeTable, models: ModelRegistry
) -> str | None:
    """Return why none of a new job's nodes will answer and what would work, or None if that may change by itself.

    A trial job, which has no user, is judged by the free memory. A submitted one would wait for any that is in use.
    """
    nodes = sorted(selected_nodes(job, file, table), key=lambda node: (-node.profile.memory_bytes, node.node))
    has_unknown = len(nodes) < len(file.nodes.select.names)
    nodes = [n for n in nodes if not (capability_refusal(n, method.root, job) or source_refusals(job, n))]
    if job.serving is None or has_unknown or not nodes:
        return None
    problems = []
    for name, (chain, reason) in choose_chains(now, job, file, method, table).items():
        if chain or reason.startswith(WAITS):
            return None
        problems.append((name, reason))
    for node in () if problems else nodes:
        may_free = job.user or node.training_jobs or not is_available(node)
        room = node.profile.memory_bytes if may_free else node.free_bytes
        need = job.serving_need(node.node, fit_to_node(job, node, memory_with_sources(NodeMemory(), job, node), 0))
        if not room or node.added_bytes(job.id, need) <= room:
            return None
        problems.append((node.node, f"{need.alone_bytes / 1e6:.0f} MB needed, {room / 1e6:.0f} MB there"))
    problem, failure = f"the model fits none of its nodes. {merge_problems(problems)[0]}", ""
    names = tuple(node.node for node in nodes if is_available(node))[:MAX_TRIED_ENTRIES]
    own_cut = ",".join(job.split_state.plan.cuts) if job.split_state else ""
    # All chosen nodes stay entries if they can, since each may have a camera.
    selections = dict.fromkeys([*[names] * (len(names) == len(nodes)), *zip(names)])
    for cut, entries in product(dict.fromkeys([own_cut or AUTO, AUTO]), selections):
        changed = replace(file, method=file.method | {"cut": cut}, nodes=Nodes(NodeSelector(names=list(entries))))
        trial = new_job(changed, method, job_spec(changed), id="plan", user="", token="", submitted_at=0.0)
        trial.serving, trial.sealed = new_serving_state(changed, models, start=False), table.seals_jobs
        trial.apply_job_file(changed, method)
        refusal = assign_first_nodes(trial, changed, method, table, ())
        outcomes = choose_chains(now, trial, changed, method, table).values()
        if len(chains := [chain for chain, _ in outcomes if chain]) == len(entries):
            proposal = PROPOSED_CHAIN.format(nodes=",".join(entries), cut=cut)
            return f"{problem}. It fits as a chain: {'; '.join(chains)}. {proposal}"
        if len(entries) == 1 and (reason := refusal or "".join(reason for _, reason in outcomes)) not in problem:
            failure = failure or f". With `--node {entries[0]} --cut {cut}`, {reason}"
    return problem + failure
