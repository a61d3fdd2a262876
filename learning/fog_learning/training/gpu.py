"""Decides whether a job computes on this node's GPU.

The caller passes in the torch module, because this also runs beside a user's own training code, where torch may not be
installed.
"""

from __future__ import annotations

from functools import cache
from typing import Any, Final

from fog_common.system.board import unused_gpu_warning

MAX_CAUSE_CHARS: Final = 200


def gpu_problem(torch: Any, requested: str) -> str | None:
    """Return why a job whose `nodes.device` is `requested` does not get a GPU: an error for cuda, a warning for auto.

    There is no problem if the GPU works, if the job wants the CPU, or with auto on a machine without a GPU.
    """
    if requested == "cpu" or uses_gpu(torch, requested):
        return None
    if not torch.cuda.is_available():
        if requested == "cuda":
            return "nodes.device is cuda, but torch finds no CUDA device on this node; use auto or cpu"
        return unused_gpu_warning(torch.version.cuda is not None)  # the argument: was torch built with CUDA?
    outcome = "cuda, but" if requested == "cuda" else "auto and this job computes on the CPU:"
    return (
        f"nodes.device is {outcome} torch {torch.__version__} finds a GPU "
        f"on which its first operation fails ({_probe_gpu_error(torch)}); "
        "install a torch that is built for this GPU, or free its memory (see `fogctl docs boards`)"
    )


def uses_gpu(torch: Any, requested: str) -> bool:
    """Whether the job may use a GPU, and torch can compute on one."""
    return requested != "cpu" and torch.cuda.is_available() and _probe_gpu_error(torch) is None


@cache
def _probe_gpu_error(torch: Any) -> str | None:
    """Try the GPU. A torch without kernels for it reports it as available, and then fails in every operation."""
    try:
        # A matrix product would initialise cuBLAS before CUBLAS_WORKSPACE_CONFIG is set for deterministic results.
        torch.ones(2, device="cuda").add(1).sum().item()
    except Exception as error:
        return str(error).strip().partition("\n")[0][:MAX_CAUSE_CHARS] or type(error).__name__
    return None
