"""Learning: methods, models, data. `load` opens the result of a job; importing this package imports no torch."""

from __future__ import annotations

import os
import warnings
from collections.abc import Collection, Mapping
from pathlib import Path
from typing import TYPE_CHECKING, Any

from fog_common import deprecation

if TYPE_CHECKING:
    from fog_learning.models.loaded import LoadedModel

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
) -> LoadedModel:
    """Open the result of a job. The keyword-only arguments supply what a result of format version 1 never stored.

    Args:
        path: JOB.safetensors.
        node: The node whose personalised model or whose scale is wanted.
        allow_models: Custom modules that the file may run: "pkg.mod", "pkg.mod:Factory" or "FILE.py".
        trained_on: The job's data set, from which scale, shape, columns and classes follow: a known name such as "digits", "NAME=PATH",
            or the path alone if the result stores the name.
        scale: In place of `trained_on`: "none", or {"shift": [..], "divide": [..]}.
        model: The job file's `model` section, or keys to add to it, such as `input_shape`.

    Returns:
        A torch module in evaluation mode that takes rows as they are stored.

    Raises:
        ConfigError: The file is no result, has an unknown format version, or lacks something that was not supplied.
        Refused: Its module is not allowed.
    """
    from fog_learning.models import loaded
    from fog_learning.models.result_file import Supplied, assumptions

    opened = loaded.load(path, node, allow_models, Supplied(str(trained_on), scale, model))
    for text in assumptions(opened.card):
        warnings.warn(text, stacklevel=2)
    return opened
