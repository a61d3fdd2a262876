"""ONNX Runtime on the CPU. Imports neither torch nor the package `onnx`."""

from __future__ import annotations

import os
import time
from typing import Any, Final

import onnxruntime
from numpy.typing import NDArray

from fog_common.errors import OpError
from fog_common.wire.serving import Export
from fog_learning.backend.sessions import SessionBackend, modelled_seconds
from fog_learning.inference.checks import fits
from fog_learning.inference.session import Feed, Runnable

FATAL: Final = 4
"""Level of the runtime's own log, whose errors may quote inputs."""


def runtime_session(content: bytes, threads: int = 1) -> Any:
    """An InferenceSession that reads no other file and logs nothing. Errors are the runtime's."""
    onnxruntime.set_default_logger_severity(FATAL)
    options = onnxruntime.SessionOptions()
    options.intra_op_num_threads, options.inter_op_num_threads, options.log_severity_level = threads, 1, FATAL
    options.add_session_config_entry("session.intra_op.allow_spinning", "0")  # a node that waits for requests uses no CPU
    options.add_session_config_entry("session.load_model_format", "ONNX")
    options.add_session_config_entry("session.model_external_initializers_file_folder_path", os.devnull)
    session = onnxruntime.InferenceSession(content, options, ["CPUExecutionProvider"], enable_fallback=0, read_config_from_model=0)
    session._model_bytes = None  # the runtime keeps the whole file only to fall back to another provider
    return session


class OnnxBackend(SessionBackend):
    def open(self, content: bytes, export: Export) -> Runnable:
        session = runtime_session(content, self._threads)
        shapes = {each.name: [size if isinstance(size, int) else -1 for size in each.shape] for each in session.get_inputs()}
        for spec in export.signature.inputs:
            if spec.name not in shapes:
                raise OpError(f"it has no input {spec.name!r}, which the signature names")
            if shapes[spec.name] and not fits(spec.shape, shapes[spec.name]):
                raise OpError(f"its input {spec.name!r} has shape {shapes[spec.name]}, the signature says {list(spec.shape)}")
        return _Graph(session, modelled_seconds(export) if self._simulated else None)


class _Graph:
    def __init__(self, session: Any, modelled_s: float | None) -> None:
        self._session, self._modelled_s = session, modelled_s

    def run(self, outputs: list[str], feed: Feed) -> list[NDArray[Any]]:
        arrays: list[NDArray[Any]] = self._session.run(outputs, feed)
        return arrays

    def seconds(self, outputs: list[str], feed: Feed) -> float:
        """Of this thread, so that waiting for a core or for the interpreter does not count."""
        if self._modelled_s is not None:
            return self._modelled_s
        began = time.thread_time()
        try:
            self._session.run(outputs, feed)
        except Exception as error:
            raise OpError(f"a timed run failed: {type(error).__name__}") from None
        return time.thread_time() - began
