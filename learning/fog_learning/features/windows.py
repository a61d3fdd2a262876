"""Validates the job file's section `data.windows`, which cuts a time series into examples of consecutive rows."""

from __future__ import annotations

from typing import Final

from msgspec import UNSET
from msgspec.structs import replace

from fog_common.errors import ConfigError
from fog_learning.features.feature import Conflict, Feature, conflict_unless_default, has_setting
from fog_learning.job.sections import JobFile


def _with_forecast(job: JobFile) -> JobFile:
    """Check the columns that order the rows, and give the model an output for each value of a forecast.

    `group` is the column that tells several series in one table apart. The key `model.classes` is the number of
    outputs, even in a regression.
    """
    data = job.data
    windows = data.windows
    assert windows is not UNSET
    for key, name in (("time", windows.time), ("group", windows.group)):
        if name is None:
            continue
        may_be_label = key == "group" and not job.regression  # a classifier may predict which series a window is from
        if name in data.features or (name == data.label and not may_be_label):
            raise ConfigError(
                f"data.windows.{key}: {name} orders the rows, "
                f"so it cannot be {'the label' if name == data.label else 'a feature'} too"
            )
    if windows.forecast is None or "registry" in job.model:  # a model from the registry already has its outputs
        return job
    if not job.regression or data.label is None:
        raise ConfigError(
            "data.windows.forecast: a forecast needs `loss: "
            "mse`, and data.label with the column whose next values it predicts"
        )
    outputs = job.model.get("classes", windows.forecast)
    if outputs != windows.forecast:
        raise ConfigError(f"model.classes: {outputs}, but the forecast has {windows.forecast} values; remove the key")
    return replace(job, model=job.model | {"classes": windows.forecast}) if job.model else job


FEATURE: Final = Feature(
    "data.windows",
    "Time series",
    error_template="{key}: this does not work with {feature} ({reason})",
    rules=(
        # With views, each node (a "source") sees all examples, but through its own transform.
        Conflict("data.views", "sources do not see windows; choose columns with data.features"),
        # Public data is a set of unlabelled examples that every node has, for distillation.
        Conflict("data.public", "public windows would overlap those that are held out"),
        Conflict(
            # Examples arrive while the job runs. With "live" they are read from files that grow.
            "data.arrive",
            "as the files grow, windows that were held out would come to train",
            lambda job: has_setting(job, "data.arrive.rate: live"),
        ),
        # This key takes the columns of a CSV file by their position.
        Conflict("data.columns", "the columns of windows are known by their names"),
        # This key names the column of ids by which different nodes recognise the same example.
        conflict_unless_default("data.id", "a window is known by its group and time"),
        # This key declares the types of columns, such as `word` or `time`.
        Conflict("data.kinds", "windows hold only numbers and booleans"),
        Conflict(
            "data.missing",
            "values in windows are not filled in; with `drop` such a row leaves a gap",
            lambda job: job.data.fills_missing,
        ),
        _with_forecast,
    ),
)
