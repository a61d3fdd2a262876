"""Decides which nodes can feed a served model from their sources, and words the reasons why others cannot.

A job only names its sources and the broker for its events, and a node announces the names that its agent.yaml has. Each
node reads those of the job's sources that it has. This module does no I/O.
"""

from __future__ import annotations

import difflib
from collections.abc import Collection, Iterable, Iterator, Mapping
from typing import Any, Final

from fog_common.errors import ConfigError, Refused
from fog_common.grouping import grouped
from fog_common.wire.api.states import PLACED_STATES
from fog_common.wire.serving.deployment import Signature
from fog_common.wire.serving.sources import alarm_mismatch, counting_mismatch, source_mismatch
from fog_common.wire.text import format_list
from fog_coordinator.placement import node_selection
from fog_coordinator.placement.eligible import Refusal
from fog_coordinator.state.jobs.job import Job
from fog_coordinator.state.jobs.source_reports import sources_on
from fog_coordinator.state.nodes.node import Node
from fog_coordinator.state.nodes.node_table import NodeTable
from fog_coordinator.state.problem_texts import merge_problems
from fog_learning.job.sections import JobFile

MAX_NAMED_SOURCES: Final = 3


def selected_nodes(job: Job, file: JobFile, nodes: Iterable[Node]) -> list[Node]:
    """Return the nodes that the job selects. If it has sources, a node without any of them counts only if named."""
    matching = node_selection.matching_nodes(file.nodes, nodes)
    if not job.source_names or file.nodes.select.names:
        return matching
    return [node for node in matching if sources_on(job, node)]


def source_refusals(job: Job, node: Node) -> tuple[Refusal, ...]:
    """Return every reason why the node cannot read the job's sources or publish its events."""
    return tuple(Refusal("source", text) for text in _source_problems(job, node))


def _source_problems(job: Job, node: Node) -> Iterator[str]:
    if not job.source_names:
        return
    if not sources_on(job, node):
        wanted = " or ".join(job.source_names[:MAX_NAMED_SOURCES])
        present = format_list(sorted(node.profile.sources or ())) or "none"
        yield f"has no source {wanted} (it has {present}); add one under `sources` in its agent.yaml, and restart its agent"
        return
    if job.serving is not None:
        yield from _mismatches(job, node, job.serving.signature)
    brokers = node.profile.event_brokers or ()
    if (broker := job.event_broker) is not None and broker not in brokers:
        others = f" (only on {format_list(sorted(brokers))})" if brokers else ""
        yield (
            f"may not publish events on a broker named {broker}{others}; add "
            f"`brokers: {{{broker}: {{host: HOST, publish_under: TOPIC}}}}` to its agent.yaml, and restart its agent"
        )


def _mismatches(job: Job, node: Node, signature: Signature) -> Iterator[str]:
    for name, kind in sources_on(job, node).items():
        if reason := source_mismatch(kind, signature):
            yield f"its source {name} {reason}"


def check_sources_fit(job: Job, version_ref: str, signature: Signature, node_table: NodeTable) -> None:
    """Raise Refused if a source of the job cannot feed this version. Offline nodes count, since they follow later."""
    check_counting_fits(job.spec["method"], version_ref, signature)
    nodes = node_table.known(job.roster)
    lines = merge_problems((node.node, text) for node in nodes for text in _mismatches(job, node, signature))
    if lines:
        raise Refused(f"{version_ref} cannot be fed on {'; '.join(lines[:3])}")


def check_counting_fits(method: Mapping[str, Any], version_ref: str, signature: Signature) -> None:
    """Raise Refused if the job's `method` section asks for objects or classes that this version does not find."""
    counted = method.get("count_classes", ())
    reason = counting_mismatch(signature, counted, method.get("min_score"))
    if reason := reason or alarm_mismatch(signature, method.get("alarm_classes", ()), counted):
        raise Refused(f"{version_ref} {reason}")


def check_source_names(file: JobFile, names: Collection[str], node_table: NodeTable) -> None:
    """Raise ConfigError if the job has sources, but none of the nodes that it selects has one of them.

    A job whose nodes have not appeared yet is let through, and waits for them.
    """
    matching = node_selection.matching_nodes(file.nodes, node_table)
    if not names or not matching or any(name in (node.profile.sources or ()) for node in matching for name in names):
        return
    raise ConfigError(no_source_reason(file, names, node_table))


def no_source_reason(file: JobFile, names: Collection[str], node_table: NodeTable) -> str:
    """Explain why none of the nodes that the job selects has one of its sources."""
    selector = node_selection.describe_selector(file.nodes)
    return "; ".join(
        _missing_source_text(name, node_table, f"the job selects nodes {selector}")
        for name in list(names)[:MAX_NAMED_SOURCES]
    )


def unread_source_warnings(job: Job, node_table: NodeTable) -> tuple[str, ...]:
    """Return a warning for each source of a placed job that none of its nodes has, such as a misspelt one."""
    if not job.source_names or job.state not in PLACED_STATES:
        return ()
    read = {name for node in node_table.known(job.roster) for name in sources_on(job, node)}
    return tuple(
        f"{name} is not read: {_missing_source_text(name, node_table, 'the job does not run there')}"
        for name in job.source_names
        if name not in read
    )


def _missing_source_text(name: str, node_table: NodeTable, why_elsewhere: str) -> str:
    """Say where in the fleet the source is, or which sources there are instead."""
    nodes_by_source = grouped((source, node.node) for node in node_table for source in node.profile.sources or ())
    if name in nodes_by_source:
        return f"the source {name} is on {format_list(sorted(nodes_by_source[name]), 3)}, but {why_elsewhere}"
    remedy = "add it under `sources` in the node's agent.yaml, and restart that agent"
    if not nodes_by_source:
        return f"no node has a source named {name}, or any other; {remedy}"
    similar = difflib.get_close_matches(name, nodes_by_source, n=1)
    known = [
        f"{source} (on {format_list(sorted(nodes_by_source[source]), 2)})"
        for source in dict.fromkeys([*similar, *sorted(nodes_by_source)])
    ]
    hint = f", did you mean {similar[0]}? The" if similar else "; the"
    return f"no node has a source named {name}{hint} fleet has {format_list(known)}; if the name is right, {remedy}"
