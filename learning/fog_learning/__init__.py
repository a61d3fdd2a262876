"""Learning: methods, models, data. `load` opens the result of a job; importing this package imports no torch."""

from __future__ import annotations

import os
from collections.abc import Collection
from pathlib import Path
from typing import TYPE_CHECKING

from fog_common import deprecation

if TYPE_CHECKING:
    from fog_learning.models.loaded import LoadedModel

deprecation.install()

# onnxruntime reports to its maker unless this is set before its import.
os.environ.setdefault("ORT_DISABLE_TELEMETRY", "1")


def load(path: str | Path, node: str = "", allow_models: Collection[str] = ()) -> LoadedModel:
    """The model of JOB.safetensors as a torch module that takes rows as they are stored; see fog_learning.models.loaded.load."""
    from fog_learning.models import loaded

    return loaded.load(path, node, allow_models)
