"""What the ONNX file of a Learner takes and gives. The node that writes it and the coordinator that checks it come to the same result."""

from __future__ import annotations

from msgspec.structs import replace

from fog_learning.serving.export.files import ExportFiles, check_onnx_file
from fog_learning.serving.export.graph import parse_model
from fog_learning.serving.export.probe import ProbeSession
from fog_learning.serving.export.pushed import check_pushed_file, gives_probabilities


def check_learner_file(content: bytes) -> ExportFiles:
    """Check the file of a Learner, and find out what its outputs mean. Raises ConfigError.

    A torch module has the class that its Learner declares, whatever argmax it returns. Any other file is read like a pushed one.
    """
    proto = parse_model(content)
    if proto.producer_name != "pytorch":
        return check_pushed_file(content)
    files = check_onnx_file(content)
    if not (signature := files.export.signature).classes:
        return files
    signature = replace(signature, probabilities=gives_probabilities(proto, ProbeSession(content), signature))
    return replace(files, export=replace(files.export, signature=signature))
