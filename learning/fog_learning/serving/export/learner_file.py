"""What the ONNX file of a Learner takes and gives. The node that writes it and the coordinator that checks it come to the same result."""

from __future__ import annotations

from msgspec.structs import replace

from fog_learning.serving.export.files import ExportFiles, checked_file
from fog_learning.serving.export.graph import parsed_model
from fog_learning.serving.export.pushed import gives_probabilities, pushed_files
from fog_learning.serving.export.trial_run import TrialSession


def described_files(content: bytes) -> ExportFiles:
    """Check the file of a Learner, and find out what its outputs mean. Raises ConfigError.

    A torch module has the class that its Learner declares, whatever argmax it returns. Any other file is read like a pushed one.
    """
    proto = parsed_model(content)
    if proto.producer_name != "pytorch":
        return pushed_files(content)
    files = checked_file(content)
    if not (signature := files.export.signature).classes:
        return files
    signature = replace(signature, probabilities=gives_probabilities(proto, TrialSession(content), signature))
    return replace(files, export=replace(files.export, signature=signature))
