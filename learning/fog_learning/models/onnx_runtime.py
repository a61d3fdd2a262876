"""Opens ONNX Runtime sessions, for serving a model and for computing the features of a frozen base.

The sessions read no other file, because a model may be untrusted, and log nothing, because inputs may be private.
"""

from __future__ import annotations

import os
from collections.abc import Sequence
from typing import Any, Final

import onnxruntime

LOG_LEVEL_FATAL: Final = 4
"""The runtime logs only at this level, because its error messages may quote inputs."""


def session_options(threads: int, memory_bytes: int = 0, weights_folder: str = os.devnull) -> Any:
    """Return the options for a session that reads no other file and logs nothing.

    `memory_bytes` limits the memory of its tensors, and 0 means no limit. Give a `weights_folder` only for a model
    that is known to name no foreign file.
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
    options.add_session_config_entry("session.model_external_initializers_file_folder_path", weights_folder)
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
    content: bytes | str, threads: int = 1, memory_bytes: int = 0, *, options: Any = None, providers: Sequence[Any] = ()
) -> Any:
    """Open an InferenceSession, with `session_options` unless `options` are given.

    `content` is the model, or the path of its file. `providers` take priority over the CPU. The runtime's errors
    propagate.
    """
    options = options or session_options(threads, memory_bytes)
    session = onnxruntime.InferenceSession(
        content, options, [*providers, "CPUExecutionProvider"], enable_fallback=0, read_config_from_model=0
    )
    session._model_bytes = None  # the runtime keeps the whole file only to fall back to another provider
    return session
