"""Opens and runs the ONNX Runtime sessions in which a node serves models.

The sessions read no other file, because a model may be untrusted, and log nothing, because inputs may be private. This
module imports neither torch nor the package `onnx`.
"""

from __future__ import annotations

import re
import time
from collections.abc import Callable
from functools import partial
from typing import Any, Final

import onnxruntime
from numpy.typing import NDArray

from fog_common.errors import OpError
from fog_common.wire.text import printable
from fog_learning.models.onnx_runtime import LOG_LEVEL_FATAL, runtime_session, session_options
from fog_learning.serving.inference.session import BadRun, Feed, Terminable

__all__ = ["LOG_LEVEL_FATAL", "RUNTIME_NAMES", "CpuGraph", "built_providers", "runtime_session", "session_options"]

_FAILED_OPERATOR: Final = re.compile(r"while running (\w+) node\. Name:'([^']*)'")
"""Type and name of the operator in an error of the runtime."""
RUNTIME_NAMES: Final = {
    "tensorrt": "TensorrtExecutionProvider",
    "cuda": "CUDAExecutionProvider",
    "openvino": "OpenVINOExecutionProvider",
}
"""The runtime's name for each accelerator (execution provider)."""


def built_providers() -> list[str]:
    """Return the accelerators that the runtime was built with. Their drivers and devices may still be missing."""
    return [
        name for name, runtime_name in RUNTIME_NAMES.items() if runtime_name in onnxruntime.get_available_providers()
    ]


def run_options() -> Terminable:
    """Return options for a run, through which another thread can abort it by setting `terminate`."""
    options: Terminable = onnxruntime.RunOptions()
    return options


class CpuGraph:
    """A loaded ONNX graph that runs on the CPU. It implements the protocol `Runnable`.

    In a simulation, `modelled_s` is the assumed duration of a run, which `seconds` returns instead of timing one.
    """

    def __init__(self, session: Any, modelled_s: float | None = None) -> None:
        self._session = session
        self._modelled_s = modelled_s

    def metadata(self, key: str) -> str:
        """Return an entry of the file's metadata, or an empty string if it is missing."""
        return str(self._session.get_modelmeta().custom_metadata_map.get(key, ""))

    def input_shapes(self) -> dict[str, list[int]]:
        """-1 marks an axis of any length."""
        return {
            each.name: [size if isinstance(size, int) else -1 for size in each.shape]
            for each in self._session.get_inputs()
        }

    options = staticmethod(run_options)

    def run(self, outputs: list[str], feed: Feed, options: Terminable | None = None) -> list[NDArray[Any]]:
        try:
            arrays: list[NDArray[Any]] = self._session.run(outputs, feed, options)
        except Exception as error:
            # The arena has reached its limit, which the job file sets as `method.run_mb`.
            if "Available memory of" in str(error):
                raise BadRun("it needs more memory than method.run_mb allows or is free; send smaller inputs") from None
            if operator := _FAILED_OPERATOR.search(str(error)):
                where = f"{operator[1]} {printable(operator[2], 100)}".rstrip()
                raise BadRun(
                    f"its operator {where} cannot take these inputs; check their sizes and the range of indices"
                ) from error
            raise
        return arrays

    def seconds(self, outputs: list[str], feed: Feed) -> float:
        """Return this thread's CPU time for one run, so that waiting for a core or for the GIL does not count.

        With several threads, that is this thread's part of the work.
        """
        if self._modelled_s is not None:
            return self._modelled_s
        return thread_seconds(partial(self._session.run, outputs, feed))


def thread_seconds(run: Callable[[], object]) -> float:
    """Return this thread's CPU time for a run. An error leaves out the runtime's message, which may quote an input."""
    started_at = time.thread_time()
    try:
        run()
    except Exception as error:
        raise OpError(f"a timed run failed: {type(error).__name__}") from None
    return time.thread_time() - started_at
