"""What must hold between `data.windows` and the other keys of a job file."""

from __future__ import annotations

from msgspec import UNSET
from msgspec.structs import replace

from fog_common.errors import ConfigError
from fog_learning.job.sections import JobFile


def with_windows(job: JobFile) -> JobFile:
    """Return the job, whose model has an output for each value of a forecast. A ConfigError begins with the key at fault."""
    data, windows = job.data, job.data.windows
    if windows is UNSET:
        return job
    for given, key, why in (
        (data.views, "views", "sources do not see windows; choose columns with data.features"),
        (data.public is not UNSET, "public", "public windows would overlap those that are held out"),
        (data.arrive is not None and data.arrive.rate == "live", "arrive", "as the files grow, windows that were held out would come to train"),
        (data.columns is not UNSET, "columns", "the columns of windows are known by their names"),
        (data.id is not None, "id", "a window is known by its group and time"),
        (data.kinds, "kinds", "windows hold only numbers and booleans"),
        (data.missing not in (UNSET, "refuse", "drop"), "missing", "values in windows are not filled in; with `drop` such a row leaves a gap"),
    ):
        if given:
            raise ConfigError(f"data.{key}: this does not work with data.windows ({why})")
    for key, name in (("time", windows.time), ("group", windows.group)):
        if name is not None and (name in data.features or (name == data.label and (key == "time" or job.regression))):
            raise ConfigError(f"data.windows.{key}: {name} orders the rows, so it cannot be {'the label' if name == data.label else 'a feature'} too")
    if windows.forecast is None or "registry" in job.model:
        return job
    if not job.regression or data.label is None:
        raise ConfigError("data.windows.forecast: a forecast needs `loss: mse`, and data.label with the column whose next values it predicts")
    if (outputs := job.model.get("classes", windows.forecast)) != windows.forecast:
        raise ConfigError(f"model.classes: {outputs}, but the forecast has {windows.forecast} values; remove the key")
    return replace(job, model=job.model | {"classes": windows.forecast}) if job.model else job
