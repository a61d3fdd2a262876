"""The result of a Learner as one ONNX file. The Learner's process traces its module; this one compares the file with it, and imports no torch."""

from __future__ import annotations

import tempfile
from collections.abc import Mapping, Sequence
from contextlib import closing
from pathlib import Path
from typing import Any

import msgspec
import numpy as np
from msgspec.structs import replace
from onnx import ModelProto

from fog_common.errors import ConfigError
from fog_learning.core.arrays import Array, Arrays
from fog_learning.core.model_card import check_base
from fog_learning.serving.export.files import ExportFiles, checked_file
from fog_learning.serving.export.graph import OPSET, BlockModel, anonymous
from fog_learning.serving.export.precision import with_float16
from fog_learning.serving.export.trial import TOLERANCE, TRIAL_ROWS, TrialSession, largest_difference
from fog_learning.serving.export_backend import ExportBackend


def learner_files(backend: ExportBackend, source: bytes) -> ExportFiles:
    """Export the module of a Learner with the weights of its result, in float32 or float16.

    Raises:
        ConfigError: It has no module or another frozen base, or the file differs from the module or cannot be served.
        OpError: Its code fails, or torch cannot export the module.
    """
    proto, trials, facts = _traced(backend, source)
    _compare(TrialSession(proto.SerializeToString()), facts["trials"], trials)
    for key in ("classes", "features"):
        if facts[key]:
            proto.metadata_props.add(key=key, value=msgspec.json.encode(facts[key]).decode())
    if backend.precision == "float16":
        proto = with_float16(BlockModel(proto, {})).proto
    files = checked_file(proto.SerializeToString(deterministic=True))
    return replace(files, export=replace(files.export, precision=backend.precision, flops=float(facts["flops"])))


def _traced(backend: ExportBackend, source: bytes) -> tuple[ModelProto, Mapping[str, Array], dict[str, Any]]:
    """(the model, and what `tracing.trace` returns)."""
    with tempfile.TemporaryDirectory() as folder, closing(backend.learner_process()) as process:
        _, facts = process.call_function("fog_learning.training.learner:describe", {})
        if not facts["has_module"]:
            raise ConfigError(
                "the Learner has no method module(weights), so there is nothing to export; add it with example_input() and train again, "
                "or convert the model to ONNX yourself and `fogctl model push` it"
            )
        check_base("the version", backend.card, facts["base"])
        file = Path(folder, "model.onnx")
        trials, facts = process.call_function(
            "fog_learning.serving.export.tracing:trace", Arrays.decode(source), file=str(file), opset=OPSET, sizes=TRIAL_ROWS
        )
        return anonymous(ModelProto.FromString(file.read_bytes())), trials, facts


def _compare(session: TrialSession, titles: Sequence[str], trials: Mapping[str, Array]) -> None:
    """The tolerance is relative for outputs above 1, since a Learner's outputs may be in any unit."""
    for title in titles:
        results = session.run({spec.name: trials[f"{title}/{spec.name}"] for spec in session.inputs})
        for spec, made in zip(session.outputs, results, strict=True):
            expected = trials[f"{title}/{spec.name}"]
            allowed = TOLERANCE * float(np.abs(expected[np.isfinite(expected)], dtype=np.float64).max(initial=1))
            if (difference := largest_difference(made, expected)) > allowed:
                raise ConfigError(
                    f"{spec.name!r} of the export differs from that of the Learner's module by {difference:.2g} in {title}; "
                    f"allowed is {allowed:.2g}. Does forward draw random numbers, or depend on the sizes of its inputs?"
                )
