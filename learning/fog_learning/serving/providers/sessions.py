"""Opens ONNX Runtime sessions on an execution provider (an accelerator such as CUDA), at full precision.

Use this only in a dedicated process, because it redirects standard error. Providers have short names here (`cuda`,
`tensorrt`, `openvino`), which RUNTIME_NAMES maps to those of ONNX Runtime.
"""

from __future__ import annotations

import json
import os
from typing import Any, Final

import onnxruntime

from fog_common.errors import OpError
from fog_common.system.memory_files import memory_file
from fog_learning.serving.inference.onnx_sessions import (
    LOG_LEVEL_FATAL,
    RUNTIME_NAMES,
    runtime_session,
    session_options,
)

LOG_LEVEL_ERROR: Final = 3


def provider_session(content: bytes, provider: str, threads: int) -> Any:
    """Open a session on the provider for the ONNX file in `content`.

    Raises OpError if the runtime has silently fallen back to the CPU. The runtime's own errors propagate.
    """
    os.environ["NVIDIA_TF32_OVERRIDE"] = "0"  # TensorRT's provider has no option to turn off TF32
    options = session_options(threads)
    name = RUNTIME_NAMES[provider]
    options.add_session_config_entry("session.record_ep_graph_assignment_info", "1")
    if provider == "openvino":  # it optimises the graph itself, and does not know all of the runtime's fused operators
        options.graph_optimization_level = onnxruntime.GraphOptimizationLevel.ORT_DISABLE_ALL
    with memory_file() as log:
        os.dup2(log.fileno(), 2)  # only the runtime's log says why a provider did not start
        onnxruntime.set_default_logger_severity(LOG_LEVEL_ERROR)
        try:
            session = runtime_session(content, options=options, providers=_provider_chain(provider, threads))
        finally:
            onnxruntime.set_default_logger_severity(LOG_LEVEL_FATAL)
            os.dup2(1, 2)  # back to /dev/null, where this process was started with both streams
        log.seek(0)
        if name not in session.get_providers():
            raise OpError(
                log.read().decode(errors="replace").strip() or "ONNX Runtime could not start it, and gave no reason"
            )
    get_assignments = getattr(session, "get_provider_graph_assignment_info", None)  # ONNX Runtime 1.24 and later
    if get_assignments is not None and all(subgraph.ep_name != name for subgraph in get_assignments()):
        raise OpError("it supports none of the model's operators")
    return session


def _provider_chain(provider: str, threads: int) -> list[tuple[str, dict[str, str]]]:
    """Return the providers with their options. An unsupported operator falls to the next one, and last to the CPU."""
    if provider == "openvino":
        devices = onnxruntime.capi._pybind_state.get_available_openvino_device_ids()
        has_gpu = any(each.startswith("GPU") for each in devices)
        # OpenVINO's defaults are FP16 on a GPU and BF16 on newer processors, and a thread on each core.
        full_precision = {"EXECUTION_MODE_HINT": "ACCURACY", "INFERENCE_PRECISION_HINT": "f32"}
        device = "GPU" if has_gpu else "CPU"
        threading = {"COMPILATION_NUM_THREADS": str(threads)} if has_gpu else {"ENABLE_CPU_PINNING": "NO"}
        options = {
            "device_type": device,
            "precision": "FP32",
            "num_of_threads": str(threads),
            "load_config": json.dumps({device: full_precision | threading}),
        }
        return [(RUNTIME_NAMES[provider], options)]
    # cuDNN's default search benchmarks all algorithms again for each batch size.
    cuda = RUNTIME_NAMES["cuda"], {"use_tf32": "0", "cudnn_conv_algo_search": "HEURISTIC"}
    if provider == "cuda":
        return [cuda]
    return [(RUNTIME_NAMES[provider], {"trt_fp16_enable": "False"}), cuda]
