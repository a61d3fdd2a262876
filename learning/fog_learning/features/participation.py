"""Client sampling: the section `participation`. Pure."""

from __future__ import annotations

from collections.abc import Iterator
from typing import Final

from fog_common.errors import ConfigError
from fog_learning.core.registry import method_of
from fog_learning.features.feature import AT_SETTING, Conflict, Feature
from fog_learning.job.ineffective_keys import Idle
from fog_learning.job.sections import JobFile


def weighs_updates(job: JobFile) -> bool:
    """Whether nodes are drawn with unequal chances, so that their updates are scaled."""
    return job.participation is not None and job.participation.rule.weighs


def in_a_round(job: JobFile, nodes: int) -> int:
    """Count the nodes that train in one round, of so many with data."""
    return nodes if job.participation is None else job.participation.among(nodes)


def _check_count(job: JobFile) -> None:
    assert job.participation is not None
    if 0 < job.training_slots < (count := job.participation.count or 0):
        raise ConfigError(f"participation.count: {count} nodes in a round, but the job has {job.training_slots}; lower it")


def _check_enough_for_rule(job: JobFile) -> None:
    assert job.participation is not None
    rule, chosen = job.averaging, job.participation.count or job.participation.among(job.training_slots)
    if job.rounds is None and 0 < chosen < rule.least:
        raise ConfigError(
            f"participation: {rule.rule} with byzantine: {rule.byzantine} needs {rule.least} nodes in a round, not {chosen}; choose more"
        )


def _idle(job: JobFile) -> Iterator[Idle]:
    if (part := job.participation) is not None and part.fraction == 1.0 and not part.rule.weighs and not part.grants:
        yield Idle("participation", ("by",), "with fraction: 1 every node trains in every round", "lower the fraction")


FEATURE: Final = Feature(
    "participation",
    "Client sampling",
    name="sampling",
    wording="participation.by: {reason}",
    idle=_idle,
    rules=(
        _check_count,
        Conflict(
            "aggregation",
            "importance scales updates, which $rule compares; choose another rule, or aggregation: mean",
            lambda job: weighs_updates(job) and not job.averaging.streams,
        ),
        _check_enough_for_rule,
    ),
)


def _check_asks_link(job: JobFile) -> None:
    if not (method := method_of(job)).asks_link:
        raise ConfigError(f"participation.grants: method {method.name} does not ask its link; remove the key")


GRANTS: Final = Feature(
    "participation.grants",
    FEATURE.title,
    wording=AT_SETTING,
    rules=(
        _check_asks_link,
        Conflict(
            "compression.up: auto", "a link that grants each round must know an update's size in advance, which auto does not allow; name a codec"
        ),
    ),
)
