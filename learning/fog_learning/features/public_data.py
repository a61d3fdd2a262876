"""Validates the job file's section `data.public`, which describes unlabelled examples that every node has, as
distillation needs.

It conflicts with `data.views`, in which each node sees different features of the same examples.
"""

from __future__ import annotations

from typing import Final

from msgspec import UNSET

from fog_common.errors import ConfigError
from fog_learning.features.feature import ERROR_AT_FEATURE_KEY, Conflict, Feature
from fog_learning.job.sections import JobFile


def _check_source(job: JobFile) -> None:
    """Check where the public rows come from. Without a name, they are set aside from the job's data set."""
    data = job.data
    assert data.public is not UNSET
    if data.public.name is None and data.local:
        raise ConfigError(
            "data.public.name: nodes that own their data (data.local: true) have no rows in common; "
            "name a data set that all have"
        )
    if data.public.name == data.name:
        hint = "name another data set" if data.local else "remove the key, and data.public.rows are set aside"
        raise ConfigError(f"data.public.name: {data.name} holds the nodes' own rows; {hint}")


FEATURE: Final = Feature(
    "data.public",
    "Public examples",
    error_template=ERROR_AT_FEATURE_KEY,
    rules=(
        Conflict("data.views", "with data.views each node would see these rows in its own way; remove one of the two"),
        _check_source,
    ),
)
