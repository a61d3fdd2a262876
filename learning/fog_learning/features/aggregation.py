"""Rules of aggregation other than the mean: the key `aggregation`. Pure."""

from __future__ import annotations

from typing import Final

from fog_common.errors import ConfigError
from fog_learning.features.feature import AT_SETTING, Conflict, Feature
from fog_learning.job.aggregation import SPARE
from fog_learning.job.ineffective_keys import refuse_idle
from fog_learning.job.sections import JobFile


def check_parameters(job: JobFile) -> None:
    say, nodes = job.averaging, job.training_slots
    if say.rule not in SPARE:
        refuse_idle(say, "aggregation", ("byzantine",), f"only {', '.join(SPARE)} read it, this is {say.rule}")
    if say.rule != "clipped":
        refuse_idle(say, "aggregation", ("clip",), f"only clipped reads it, this is {say.rule}")
    if nodes and nodes < say.least:
        raise ConfigError(f"aggregation.byzantine: {say.rule} with {say.byzantine} needs {say.least} nodes, the job has {nodes}; lower one of them")


def refuse_rule(job: JobFile, who: str | None) -> None:
    """ConfigError if the job's rule compares all updates in one place, and `who` has no such place. who: None if there is one."""
    rule, clip = job.averaging.rule, job.averaging.clip
    if who and rule not in ("mean", "clipped"):
        raise ConfigError(f"aggregation: {who} never have all updates in one place, which {rule} compares; expected mean or clipped")
    if who and rule == "clipped" and clip is None:
        raise ConfigError(f"aggregation.clip: {who} cannot compute the median distance of a round; set {{rule: clipped, clip: NUMBER}}")


ROBUST_RULE: Final = Feature(
    "aggregation",
    "Robust rules",
    when=lambda job: job.averaging.rule != "mean",
    name="robust_rule",
    wording=AT_SETTING,
    rules=(Conflict("stragglers.late: accept", "$rule compares updates of one round; set late: drop, or aggregation: mean"),),
)
