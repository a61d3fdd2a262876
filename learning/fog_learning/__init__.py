"""Methods, models and data, and `load`, which opens a job's result. Importing this imports no torch. Read `core/method.py` first."""

from __future__ import annotations

import os
import warnings
from collections.abc import Collection, Mapping
from pathlib import Path
from typing import TYPE_CHECKING, Any

from fog_common.compat import deprecation
from fog_common.errors import ConfigError

if TYPE_CHECKING:
    from fog_learning.serving.results.loaded import LoadedModel

deprecation.install()

# onnxruntime reports to its maker unless this is set before its import.
os.environ.setdefault("ORT_DISABLE_TELEMETRY", "1")


def load(
    path: str | Path,
    node: str = "",
    allow_models: Collection[str] = (),
    *,
    trained_on: str | Path = "",
    scale: str | Mapping[str, Any] | None = None,
    model: Mapping[str, Any] | None = None,
    project: str | Path | None = None,
    datasets: Mapping[str, str | Path] | None = None,
    weights: Mapping[str, str | Path] | None = None,
) -> LoadedModel | Any:
    """Open the result of a job. `trained_on`, `scale` and `model` supply what a result of format version 1 never stored.

    Args:
        path: JOB.safetensors.
        node: The node whose personalised model or whose scale is wanted.
        allow_models: Custom modules or installed Learners that the file may run: "pkg.mod", "pkg.mod:Factory" or "FILE.py".
        trained_on: The job's data set, from which scale, shape, columns and classes follow: a known name such as "digits", "NAME=PATH",
            or the path alone if the result stores the name.
        scale: In place of `trained_on`: "none", or {"shift": [..], "divide": [..]}.
        model: The job file's `model` section, or keys to add to it, such as `input_shape`.
        project: For the result of a Learner: the folder with its code, which then runs in this process.
        datasets: The places that the Learner's `context.data(NAME)` gives here, by name. Others are looked up in $FOGLEARN_DATA.
        weights: The same for `context.weights(NAME)`, and for the `model.weights` of a result that lacks its frozen base.

    Returns:
        A torch module in evaluation mode that takes rows as they are stored. The result of a Learner gives a dict of numpy arrays, which
        needs neither torch nor its code; with `project`, or if `allow_models` names the Learner, it gives `Learner.module` of these arrays,
        unless the Learner has no module.

    Raises:
        ConfigError: The file is no result, has an unknown format version, or lacks something that was not supplied; or the Learner
            cannot be built here, or has another frozen base than in the job.
        Refused: Its module is not allowed.
    """
    from fog_learning.serving.results.result_file import SuppliedDetails, assumptions, read_learner_card

    supplied = SuppliedDetails(str(trained_on), scale, model)
    if (card := read_learner_card(Path(path), supplied)) is not None:
        from fog_learning.serving.results.learner import load_learner

        if node:
            raise ConfigError(f"{path} is the result of a Learner, which is the same for all nodes; leave out `node`")
        return load_learner(Path(path), card, allow_models, project, datasets or {}, weights or {})
    from fog_learning.serving.results import loaded

    loaded_model = loaded.load(
        path, node, allow_models, supplied, {name: str(file) for name, file in (weights or {}).items()}
    )
    for warning in assumptions(loaded_model.card):
        warnings.warn(warning, stacklevel=2)
    return loaded_model
