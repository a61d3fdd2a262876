"""Validates the job file's key `aggregation`, which can replace the mean of the updates by a rule that withstands
hostile (Byzantine) nodes.

`job.averaging` is that key in its parsed form. In a conflict's reason, `$rule` stands for the rule's name.
"""

from __future__ import annotations

from typing import Final

from fog_common.errors import ConfigError
from fog_learning.features.feature import ERROR_AT_CONFLICTING_KEY, Conflict, Feature
from fog_learning.job.aggregation import EXTRA_UPDATES_NEEDED
from fog_learning.job.ineffective_keys import refuse_ineffective_keys
from fog_learning.job.sections import JobFile


def check_parameters(job: JobFile) -> None:
    """Refuse parameters that the chosen rule does not read, and a `byzantine` that needs more nodes than train."""
    aggregation = job.averaging
    trainer_count = job.training_slots  # 0 if the job file leaves the number of nodes open
    # That table lists the rules that are told how many hostile nodes to withstand (`byzantine`).
    if aggregation.rule not in EXTRA_UPDATES_NEEDED:
        refuse_ineffective_keys(
            aggregation,
            "aggregation",
            ("byzantine",),
            f"only {', '.join(EXTRA_UPDATES_NEEDED)} read it, this is {aggregation.rule}",
        )
    if aggregation.rule != "clipped":
        refuse_ineffective_keys(
            aggregation, "aggregation", ("clip",), f"only clipped reads it, this is {aggregation.rule}"
        )
    if trainer_count and trainer_count < aggregation.min_updates:
        raise ConfigError(
            f"aggregation.byzantine: {aggregation.rule} with {aggregation.byzantine} needs {aggregation.min_updates} "
            f"nodes, the job has {trainer_count}; lower one of them"
        )


def check_decentralised_rule(job: JobFile, aggregators: str | None) -> None:
    """Raise ConfigError if the job's rule needs all updates in one place, and the method never collects them.

    `aggregators` describes, for the error, the nodes that average among themselves. It is None if one node does see all
    updates.
    """
    rule, clip = job.averaging.rule, job.averaging.clip
    if aggregators and rule not in ("mean", "clipped"):
        raise ConfigError(
            f"aggregation: {aggregators} never have all updates in one place, which {rule} compares; "
            "expected mean or clipped"
        )
    if aggregators and rule == "clipped" and clip is None:
        raise ConfigError(
            f"aggregation.clip: {aggregators} cannot compute the median distance of a round; set {{rule: "
            "clipped, clip: NUMBER}"
        )


ROBUST_RULE: Final = Feature(
    "aggregation",
    "Robust rules",
    when=lambda job: job.averaging.rule != "mean",
    name="robust_rule",
    error_template=ERROR_AT_CONFLICTING_KEY,
    rules=(
        Conflict(
            "stragglers.late: accept", "$rule compares updates of one round; set late: drop, or aggregation: mean"
        ),
    ),
)
