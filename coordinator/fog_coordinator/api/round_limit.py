"""Says which node limits a job's rounds, what was chosen for it, and what else would help.

A node's load is the seconds for which it computes and for which its link is busy. They are measured once every node
has reported on a closed round, and come from the cost model before that.
"""

from __future__ import annotations

from collections import defaultdict
from collections.abc import Iterable, Iterator, Mapping
from contextlib import suppress
from itertools import islice
from math import ceil
from statistics import median_low
from typing import Final, Literal

from msgspec.structs import replace

from fog_common.config import Document
from fog_common.errors import ConfigError
from fog_common.wire.api.plans import RoundLimit
from fog_common.wire.api.states import ENDED_STATES
from fog_common.wire.text import format_list
from fog_coordinator.planning import planner
from fog_coordinator.planning.codec_cost import planned_chooser, with_codecs
from fog_coordinator.planning.free_tasks import with_settings
from fog_coordinator.planning.training_cost import compute_s
from fog_coordinator.planning.tree_cost import round_work
from fog_coordinator.state.jobs.job import Job
from fog_coordinator.state.jobs.job_table import JobEntry
from fog_coordinator.state.jobs.node_loads import NodeLoad
from fog_coordinator.state.nodes.node_table import NodeTable
from fog_learning.core.costs.demands import Phase, Requirements
from fog_learning.core.registry import method_of
from fog_learning.job.node_profile import NodeProfile
from fog_learning.job.sections import JobFile
from fog_learning.protocols.rounds.quorum_and_deadline import quorum_size
from fog_learning.validation.job_reader import job_from, resolve_method

MIN_ROUND_FRACTION: Final = 0.4
MIN_SLOWNESS: Final = 2.0
MIN_TOTAL_S: Final = 5.0
"""A node is named if it takes that fraction of a round, and these seconds in all rounds together. One that computes
must also be that many times slower than the median node.
"""
MAX_LINK_FRACTION: Final = 3.0
"""If the bytes of a round would take this many rounds on a link, they have not crossed it at its present rate."""


def modelled_round(job: Job, file: JobFile, node_table: NodeTable) -> tuple[RoundLimit | None, tuple[str, ...]]:
    """Return what would limit the rounds of a placed job, and with `up: auto` sentences on the first codecs of a star."""
    if not job.rounds or not job.roster or (planner.needs_measurement(file) and not job.blocks):
        return None, ()
    if job.plan is None:  # the nodes of a tree or of gossip train and send as those of a star do
        work, is_known = round_work(file, len(job.roster), job.blocks)
        if not is_known:
            return None, ()
        phases = work.training, work.averaging
        option = Requirements(title="", cycle=tuple(replace(phase, bytes=work.model_bytes) for phase in phases))
    else:
        option = planner.requirement_options(with_settings(file, job.planned_settings), len(job.roster), job.blocks)[0]
    profiles = _profiles(node_table, {*job.roster, *(task.node for task in job.assignments)})
    roster = [profiles[node] for node in job.roster]
    codecs = {}
    if chooser := planned_chooser(file, planner.model_spec_of(file, job.blocks).parameters, option.cycle[0], roster):
        option = with_codecs(option, chooser)
        codecs = {state.node: str(chooser.schemes_for(slot)[0]) for slot, state in chooser.slots.items()}
    loads = defaultdict[str, NodeLoad](lambda: NodeLoad(0.0, 0.0))
    for node, phase, times, messages in (_phase_work if job.plan else _tree_work)(job, option):
        size = messages * phase.node_bytes.get(node, phase.bytes)
        loads[node] = NodeLoad(
            loads[node].compute_s + times * compute_s(phase, profiles[node]), loads[node].bytes + size
        )
    round_s = job.plan.seconds * job.plan.round_steps if job.plan else None
    lines = chooser.status_lines(chooser.slots) if chooser and job.plan else ()
    return _limit(job, file, profiles, loads, round_s, codecs, "modelled"), tuple(lines)


def _phase_work(job: Job, option: Requirements) -> Iterator[tuple[str, Phase, float, float]]:
    """Yield the parts of a round as (node, phase, how often the node computes it, messages on the node's link)."""
    nodes_by_role = defaultdict[str, set[str]](set)
    for task in job.assignments:
        for name in (task.role, task.task):
            nodes_by_role[name].add(task.node)
    for phase in (*option.cycle, *option.beside, *option.round):
        times = phase.often * (1 if phase in option.round else option.cycles)
        senders, receivers = nodes_by_role[phase.role], nodes_by_role[phase.to]
        for nodes, others, is_sender in ((senders, receivers, True), (receivers, senders, False)):
            most = 1 if is_sender and phase.cast else option.chosen or len(others)
            for node in nodes:
                yield node, phase, times * is_sender, times * min(most, len(others) - (node in others))


def _tree_work(job: Job, option: Requirements) -> Iterator[tuple[str, Phase, float, float]]:
    """The same for a tree, and for gossip, whose peers exchange with two neighbours at the same time."""
    up, down = option.cycle
    for task in job.assignments:
        if (parent := job.assignment_of(task.parent)) is not None:
            is_remote = parent.node != task.node
            yield from ((task.node, up, task.slot >= 0, is_remote), (task.node, down, 0, is_remote))
            if task.role != "peer":
                yield parent.node, down, 1, is_remote


def job_limit(entry: JobEntry, node_table: NodeTable) -> RoundLimit | None:
    """Return what limits a job: by its last rounds, by all once it has ended, and by the model until all are measured."""
    job, history = entry.job, entry.history
    if not job.rounds or not job.assignments:
        return None
    last = history.newest_round
    if job.state in ENDED_STATES:
        first, loads = 0, {node: entry.total_load(node).per_round(last or 1) for node in entry.worker_counters.nodes()}
    else:
        nodes = {task.node for task in job.assignments if task.incarnation}
        first, loads = entry.recent_loads.per_round(nodes)
        if not loads or len(loads) < len(nodes):
            return modelled_round(job, entry.file, node_table)[0]
    if first >= last:
        return None
    began_at = history.rounds[first].record.closed_at if first in history.rounds else 0.0
    round_s = (history.rounds[last].record.closed_at - began_at) / (last - first)
    changes = (change for record in history.records for change in record.codecs)
    codecs = {job.owners.get(task, ""): change.codec for change in changes for task in change.tasks}
    return _limit(job, entry.file, _profiles(node_table, loads), loads, round_s, codecs, "measured")


def _profiles(node_table: NodeTable, names: Iterable[str]) -> dict[str, NodeProfile]:
    return {name: NodeProfile(name, node.facts if (node := node_table.get(name)) else None) for name in names}


def _limit(
    job: Job,
    file: JobFile,
    profiles: Mapping[str, NodeProfile],
    loads: Mapping[str, NodeLoad],
    round_s: float | None,
    codecs: Mapping[str, str],
    source: Literal["measured", "modelled"],
) -> RoundLimit | None:
    """Find the busiest node that a round waits for. If `round_s` is unknown, that node's seconds stand for it."""
    rates, link_s = {}, {}
    is_cut = method_of(file).segments is not None
    for node, load in loads.items():
        profile = profiles[node]
        direct_links = profile.effective_facts.links.values() if job.plan is None else ()
        rates[node] = max([profile.bytes_s, *(link.bytes_per_s for link in direct_links)])
        seconds = load.bytes / rates[node]
        round_trips = job.plan.round_steps if job.plan and is_cut else 1
        is_plausible = source == "modelled" or seconds < MAX_LINK_FRACTION * (round_s or 0.0)
        link_s[node] = seconds + round_trips * profile.rtt_s if seconds and is_plausible else 0.0
    busy_s = {node: load.compute_s + link_s[node] for node, load in sorted(loads.items())}
    roster = set(job.roster)
    data_nodes = sorted((node for node in busy_s if node in roster), key=busy_s.__getitem__)
    if not data_nodes or file.rounds is not None:  # asynchronous rounds wait for nobody
        return None
    awaited = [*data_nodes[: quorum_size(file.stragglers.quorum, len(data_nodes))], *sorted(busy_s.keys() - roster)]
    node = max(awaited, key=busy_s.__getitem__)
    sends = link_s[node] > loads[node].compute_s
    round_s = round_s or busy_s[node]
    seconds = min(round_s, max(link_s[node], loads[node].compute_s))
    codec = codecs.get(node, "none" if file.compression is None else str(file.compression.up_scheme or "none"))
    share = file.train.batch_share(node)
    is_slow = sends or seconds >= MIN_SLOWNESS * median_low(loads[name].compute_s for name in data_nodes)
    matters = job.pace.keys or (is_slow and seconds * job.rounds >= MIN_TOTAL_S)
    if not matters or seconds <= MIN_ROUND_FRACTION * round_s:
        return None
    verb = f"sends and receives, at {rates[node] / 125:,.0f} kbit/s," if sends else "computes"
    text = f"{node} limits each round: it {verb} for {_seconds_text(seconds)} of {_seconds_text(round_s)} ({source})."
    if equals := [name for name in awaited if name != node and busy_s[name] >= 0.9 * busy_s[node]]:
        text += f" It is much the same on {format_list(equals, 3)}."
    if codec != "none":
        text += f" Its traffic is compressed ({codec})."
    elif sends and job.pace.no_codec_reason:
        text += f" The job cannot be compressed: {job.pace.no_codec_reason.removesuffix('; remove the key')}."
    if share < 1:
        text += f" It trains on batches that are {share:.0%} of the usual size."
    remedies = tuple(islice(_remedies(job, file, profiles[node], sends, seconds, 1 + len(equals)), 2))
    return RoundLimit(
        node=node,
        activity="sends" if sends else "computes",
        seconds=seconds,
        round_s=round_s,
        source=source,
        codec=codec,
        batch_share=share,
        text=f"{text} What would help: {', or '.join(remedies)}.",
    )


def _seconds_text(seconds: float) -> str:
    return f"{seconds:.0f} s" if seconds >= 10 else f"{seconds:.2g} s"


def _remedies(
    job: Job, file: JobFile, profile: NodeProfile, sends: bool, seconds: float, slow_count: int
) -> Iterator[str]:
    """Yield what would shorten the job, best first. A key is proposed only if the job would be valid with it."""

    def with_key(key: str, value: object, effect: str) -> Iterator[str]:
        with suppress(ConfigError):
            job_from(Document(job.spec, "").with_override("", key, value).root)
            yield f"`{key}: {value}` ({effect})"

    node = profile.node
    yield f"a faster {'link for' if sends else 'computer than'} {node}"
    if sends and file.compression is None and not job.pace.no_codec_reason:
        yield from with_key("compression.up", "auto", "sends less, and changes the model slightly")
    settings = resolve_method(file)[1]
    if sends and getattr(settings, "wire", None) == "float32":
        yield from with_key("method.wire", "int8", "sends a quarter, and changes the model slightly")
    if getattr(settings, "cut", "auto") != "auto":
        yield from with_key("method.cut", "auto", "divides the model to suit the nodes")
    steps = getattr(settings, "local_steps", None)
    if (
        sends
        and isinstance(steps, int)
        and job.rounds >= 4
        and not (file.train.local_epochs or file.learner or file.data.arrive)
    ):
        yield from with_key("method.local_steps", 2 * steps, "with half the rounds, it trains as much and sends half")
    evaluating_s = compute_s(round_work(file, len(job.roster), job.blocks)[0].evaluating, profile)
    if node not in job.roster and not sends and evaluating_s > seconds / 3:
        yield from with_key("evaluation.every", 5 * file.evaluation.every, "tests the model less often")
    if node in job.roster and 2 * slow_count < len(job.roster) and file.stragglers.quorum == 1:
        quorum = ceil(100 * (1 - slow_count / len(job.roster))) / 100
        yield from with_key("stragglers.quorum", min(quorum, 0.99), "rounds do not wait for it, but lack its data")
