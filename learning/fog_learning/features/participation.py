"""Validates the job file's section `participation` (client sampling), with which only some nodes train in a round.

With `participation.grants`, the server also asks the scheduler of its radio link which of the sampled nodes may send.
"""

from __future__ import annotations

from collections.abc import Iterator
from typing import Final

from fog_common.errors import ConfigError
from fog_learning.core.registry import method_of
from fog_learning.features.feature import ERROR_AT_CONFLICTING_KEY, Conflict, Feature
from fog_learning.job.ineffective_keys import IneffectiveKeys
from fog_learning.job.sections import JobFile


def uses_importance_sampling(job: JobFile) -> bool:
    """Whether nodes are drawn with unequal chances, so that their updates are scaled."""
    return job.participation is not None and job.participation.rule.reweights_updates


def nodes_per_round(job: JobFile, nodes: int) -> int:
    """Return how many nodes train in one round, if `nodes` of them have data."""
    return nodes if job.participation is None else job.participation.sample_size(nodes)


def _check_count(job: JobFile) -> None:
    assert job.participation is not None
    count = job.participation.count or 0
    if 0 < job.training_slots < count:
        raise ConfigError(
            f"participation.count: {count} nodes in a round, but the job has {job.training_slots}; lower it"
        )


def _check_enough_for_rule(job: JobFile) -> None:
    assert job.participation is not None
    aggregation = job.averaging
    sample_size = job.participation.count or job.participation.sample_size(job.training_slots)
    # The section `rounds` makes rounds asynchronous. Its `buffer`, which is checked elsewhere, then sets their size.
    if job.rounds is None and 0 < sample_size < aggregation.min_updates:
        raise ConfigError(
            f"participation: {aggregation.rule} with byzantine: "
            f"{aggregation.byzantine} needs {aggregation.min_updates} nodes in a round, not {sample_size}; choose more"
        )


def _ineffective_keys(job: JobFile) -> Iterator[IneffectiveKeys]:
    """Report that `by`, the rule for choosing nodes, has no effect if all nodes are chosen."""
    participation = job.participation
    if (
        participation is not None
        and participation.fraction == 1.0
        and not participation.rule.reweights_updates
        and not participation.grants
    ):
        yield IneffectiveKeys(
            "participation", ("by",), "with fraction: 1 every node trains in every round", "lower the fraction"
        )


FEATURE: Final = Feature(
    "participation",
    "Client sampling",
    name="sampling",
    error_template="participation.by: {reason}",
    ineffective_keys=_ineffective_keys,
    rules=(
        _check_count,
        Conflict(
            "aggregation",
            "importance scales updates, which $rule compares; choose another rule, or aggregation: mean",
            # Only the plain mean sums updates on arrival. The other rules compare the updates with each other.
            lambda job: uses_importance_sampling(job) and not job.averaging.sums_updates_on_arrival,
        ),
        _check_enough_for_rule,
    ),
)


def _check_supports_link_grants(job: JobFile) -> None:
    method = method_of(job)
    if not method.asks_link:
        raise ConfigError(f"participation.grants: method {method.name} does not ask its link; remove the key")


LINK_GRANTS: Final = Feature(
    "participation.grants",
    FEATURE.title,
    error_template=ERROR_AT_CONFLICTING_KEY,
    rules=(
        _check_supports_link_grants,
        Conflict(
            "compression.up: auto",
            "a link that grants each round must know an update's size in advance, "
            "which auto does not allow; name a codec",
        ),
    ),
)
