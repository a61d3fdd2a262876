"""foglearn's learning methods, models and data sets, and `load`, which opens the model that a training job produced.

A job trains either a torch model or a Learner. Importing this package does not import torch. Read `core/method.py`
first.
"""

from __future__ import annotations

import os
import warnings
from collections.abc import Collection, Mapping
from pathlib import Path
from typing import TYPE_CHECKING, Any

from fog_common.errors import ConfigError

if TYPE_CHECKING:
    from fog_learning.serving.results.loaded import LoadedModel


# onnxruntime sends telemetry to its maker unless this is set before its import.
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
    """Open the result of a job.

    `trained_on`, `scale` and `model` supply details that results of format version 1 did not store.

    Args:
        path: The result file, JOB.safetensors.
        node: The node whose personalised model or input scaling to use.
        allow_models: Custom modules or installed Learners that the file may run: "pkg.mod", "pkg.mod:Factory" or
            "FILE.py".
        trained_on: The job's data set, from which the scaling, shape, columns and classes are derived. It is a known
            name such as "digits", "NAME=PATH", or just the path if the result stores the name.
        scale: The input scaling, in place of `trained_on`: "none", or {"shift": [..], "divide": [..]}.
        model: The job file's `model` section, or keys to add to it, such as `input_shape`.
        project: For the result of a Learner, the folder with its code, which then runs in this process.
        datasets: The paths that the Learner's `context.data(NAME)` returns, by name. Other names are looked up in
            $FOGLEARN_DATA.
        weights: The same for `context.weights(NAME)`, and for the `model.weights` of a result that lacks its frozen
            base, the pretrained weights that the job did not train.

    Returns:
        A torch module in evaluation mode that takes raw, unscaled examples. The result of a Learner gives a dict of
            numpy arrays, which needs neither torch nor the Learner's code. With `project`, or if `allow_models` names
            the Learner, it gives the torch module that `Learner.module` builds from them, if the Learner has one.
            The model `detector` needs no torch. It is called with a list of photos, and gives a list of `Box` for each.

    Raises:
        ConfigError: The file is not a result, has an unknown format version, or lacks something that was not supplied.
            It is also raised if the Learner cannot be built here, or has a different frozen base than in the job.
        Refused: The result's module is not allowed.
    """
    from fog_learning.serving.results.result_file import (
        SuppliedDetails,
        assumptions,
        read_detector_card,
        read_learner_card,
    )

    supplied = SuppliedDetails(str(trained_on), scale, model)
    if (card := read_learner_card(Path(path), supplied)) is not None:
        from fog_learning.serving.results.learner import load_learner

        if node:
            raise ConfigError(f"{path} is the result of a Learner, which is the same for all nodes; leave out `node`")
        return load_learner(Path(path), card, allow_models, project, datasets or {}, weights or {})
    weight_files = {name: str(file) for name, file in (weights or {}).items()}
    if (card := read_detector_card(Path(path), supplied)) is not None:
        from fog_learning.serving.loaded_detector import LoadedDetector
        from fog_learning.serving.local_session import open_built_in

        if node:
            raise ConfigError(f"{path} is a detector, which is the same for all nodes; leave out `node`")
        return LoadedDetector(open_built_in(path, Path(path).read_bytes(), card, weight_files))
    from fog_learning.serving.results import loaded

    loaded_model = loaded.load(path, node, allow_models, supplied, weight_files)
    # Warn of whatever had to be assumed because a result of format version 1 did not store it.
    for warning in assumptions(loaded_model.card):
        warnings.warn(warning, stacklevel=2)
    return loaded_model
