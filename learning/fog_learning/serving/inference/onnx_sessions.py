"""Opens and runs the ONNX Runtime sessions in which a node serves models.

The sessions read no other file, because a model may be untrusted, and log nothing, because inputs may be private. A
`Feed` is the input arrays by name, and a `BadRun` is a failure whose message quotes none of their values. This module
imports neither torch nor the package `onnx`.
"""

from __future__ import annotations

import os
import re
import time
from collections.abc import Sequence
from typing import Any, Final

import onnxruntime
from numpy.typing import NDArray

from fog_common.errors import OpError
from fog_common.wire.text import printable
from fog_learning.serving.inference.session import BadRun, Feed, Terminable

LOG_LEVEL_FATAL: Final = 4
"""The runtime logs only at this level, because its error messages may quote inputs."""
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


def session_options(threads: int, memory_bytes: int = 0) -> Any:
    """Return the options for a session that reads no other file and logs nothing.

    `memory_bytes` limits the memory of its tensors, and 0 means no limit.
    """
    onnxruntime.set_default_logger_severity(LOG_LEVEL_FATAL)
    options = onnxruntime.SessionOptions()
    options.intra_op_num_threads = threads
    options.inter_op_num_threads = 1
    options.log_severity_level = LOG_LEVEL_FATAL
    # Without spinning, a node that waits for requests uses no CPU.
    options.add_session_config_entry("session.intra_op.allow_spinning", "0")
    options.add_session_config_entry("session.load_model_format", "ONNX")
    # A model may name other files that hold its weights. No file can be found under the null device.
    options.add_session_config_entry("session.model_external_initializers_file_folder_path", os.devnull)
    if memory_bytes:
        cpu = onnxruntime.OrtMemoryInfo(
            "Cpu", onnxruntime.OrtAllocatorType.ORT_ARENA_ALLOCATOR, 0, onnxruntime.OrtMemType.DEFAULT
        )
        # The arena is one region, so that runs of changing sizes do not fragment it. Its pages count only once they
        # are used. Earlier sessions keep their arenas.
        first_region_bytes = min(memory_bytes, 1 << 30)
        # The arguments are the limit, the growth strategy (0 is by powers of two), the first size, and the most bytes
        # that may stay unused in a chunk.
        arena = onnxruntime.OrtArenaCfg(memory_bytes, 0, first_region_bytes, 1 << 20)
        onnxruntime.create_and_register_allocator(cpu, arena)
        options.add_session_config_entry("session.use_env_allocators", "1")
        options.enable_mem_pattern = False  # it would cache an allocation plan for every input size
    return options


def runtime_session(
    content: bytes, threads: int = 1, memory_bytes: int = 0, *, options: Any = None, providers: Sequence[Any] = ()
) -> Any:
    """Open an InferenceSession, with `session_options` unless `options` are given.

    `providers` take priority over the CPU. The runtime's errors propagate.
    """
    options = options or session_options(threads, memory_bytes)
    session = onnxruntime.InferenceSession(
        content, options, [*providers, "CPUExecutionProvider"], enable_fallback=0, read_config_from_model=0
    )
    session._model_bytes = None  # the runtime keeps the whole file only to fall back to another provider
    return session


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

    def options(self) -> Terminable:
        """Return options for `run`, through which another thread can abort it by setting `terminate`."""
        options: Terminable = onnxruntime.RunOptions()
        return options

    def run(self, outputs: list[str], feed: Feed, options: Terminable | None = None) -> list[NDArray[Any]]:
        try:
            arrays: list[NDArray[Any]] = self._session.run(outputs, feed, options)
        except Exception as error:
            # The arena has reached its limit, which the job file sets as `method.run_mb`.
            if "Available memory of" in str(error):
                raise BadRun("it needs more memory than method.run_mb allows or is free; send smaller inputs") from None
            if operator := _FAILED_OPERATOR.search(str(error)):
                operator_type, operator_name = operator.groups()
                where = f"{operator_type} {printable(operator_name, 100)}".rstrip()
                raise BadRun(
                    f"its operator {where} cannot take these inputs; check their sizes and the range of indices"
                ) from error
            raise
        return arrays

    def seconds(self, outputs: list[str], feed: Feed) -> float:
        """Return this thread's CPU time for one run, so that waiting for a core or for the GIL does not count."""
        if self._modelled_s is not None:
            return self._modelled_s
        started_at = time.thread_time()
        try:
            self._session.run(outputs, feed)
        except Exception as error:
            raise OpError(f"a timed run failed: {type(error).__name__}") from None
        return time.thread_time() - started_at
