"""Adds the aggregation strategy of an app written for the Flower framework to the job that runs this app.

Only the nodes can read the app's code, so the coordinator learns the strategy from the reports that their workers send
before training begins (ADR 80). This module does no I/O.
"""

from __future__ import annotations

from msgspec import UNSET

from fog_common.errors import ConfigError
from fog_common.wire.data.inputs import FlowerStrategy
from fog_common.wire.text import format_list
from fog_coordinator.state.jobs.job import Job
from fog_coordinator.state.jobs.job_table import JobEntry
from fog_coordinator.state.jobs.worker_reports import replace_workers, workers_of
from fog_coordinator.state.nodes.node_table import NodeTable
from fog_learning.job.flower import describe_strategy, format_call, validate_arguments
from fog_learning.job.sections import job_spec
from fog_learning.validation.flower_app import with_flower_strategy


def apply_flower_strategy(entry: JobEntry, node_table: NodeTable) -> str | None:
    """Add the strategy that the nodes report to a job that is about to begin, and have its workers replaced.

    Returns:
        A line for the job's log; None if the job stays as it is.

    Raises:
        ConfigError: The nodes disagree, or report a strategy that cannot run.
    """
    job, file = entry.job, entry.file
    if file.learner is UNSET or not file.learner.flower:
        return None
    if (strategy := _agreed_strategy(job, node_table)) is None:
        return None
    try:
        amended = with_flower_strategy(file, strategy)
    except ConfigError:  # the nodes have hit the same error, and have warned about it
        return None
    if amended is None:  # the strategy needs no settings, or the job already chooses its own aggregation
        return None
    entry.replace_spec(job_spec(amended))
    replace_workers(job, node_table)
    return f"the workers start again with the ServerApp's strategy, {describe_strategy(amended)}"


def strategy_suffix(entry: JobEntry) -> str:
    """Return the words that name a Flower job's strategy in the log line of its start, or an empty string."""
    if entry.file.learner and entry.file.learner.flower:
        return f", with the strategy {describe_strategy(entry.file)}"
    return ""


def _agreed_strategy(job: Job, node_table: NodeTable) -> FlowerStrategy | None:
    """Return the strategy that the nodes agree on, if any. Nodes without the app report none."""
    groups: list[tuple[FlowerStrategy, list[str]]] = []
    for name, worker in workers_of(job, node_table).items():
        # The strategy is reported as part of the summary of the worker's training examples.
        if worker.examples is None or (strategy := worker.examples.flower) is UNSET:
            continue
        try:
            validate_arguments(strategy)
        except ConfigError as error:
            raise ConfigError(f"{name}: {error}") from None
        nodes = next((nodes for other, nodes in groups if other == strategy), None)
        if nodes is None:
            groups.append((strategy, [name]))
        else:
            nodes.append(name)
    if len(groups) > 1:
        details = "; ".join(
            f"{format_call(strategy.name, strategy.arguments)} on {format_list(nodes, 4)}"
            for strategy, nodes in groups[:4]
        )
        raise ConfigError(
            f"the ServerApp builds different strategies on the nodes: {details}; let it depend on the run config alone"
        )
    return next((strategy for strategy, _ in groups), None)
