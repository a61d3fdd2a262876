"""Checks the ONNX file that was exported from a Learner.

It derives the file's signature, including the classes and whether their scores are probabilities. Both the exporting
node and the coordinator run this, and so arrive at the same signature.
"""

from __future__ import annotations

from msgspec.structs import replace

from fog_learning.serving.export.declarations import BOXES_KEY, model_metadata
from fog_learning.serving.export.files import ExportFiles, check_onnx_file
from fog_learning.serving.export.graph import parse_model
from fog_learning.serving.export.probe import ProbeSession
from fog_learning.serving.export.pushed import check_pushed_file, gives_probabilities
from fog_learning.serving.export.screening import clear_weights


def check_learner_file(content: bytes) -> ExportFiles:
    """Validate a Learner's file, and find out what its outputs mean. Raises ConfigError.

    For a torch module, the class names in the metadata say which output has the scores, even if the module also returns
    an argmax. A detector or any other file is treated like one that a user pushed (uploaded) to the model registry.
    """
    proto = clear_weights(parse_model(content))
    if proto.producer_name != "pytorch" or BOXES_KEY in model_metadata(proto):
        return check_pushed_file(content)
    files = check_onnx_file(content)
    signature = files.export.signature
    if not signature.classes:
        return files
    # A ProbeSession runs the model on test inputs.
    signature = replace(signature, probabilities=gives_probabilities(proto, ProbeSession(content), signature))
    return replace(files, export=replace(files.export, signature=signature))
