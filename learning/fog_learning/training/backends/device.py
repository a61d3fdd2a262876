"""The device and the dtype that a job computes with on one node."""

from __future__ import annotations

import logging
import os

import torch

from fog_learning.job.sections import JobFile
from fog_learning.training.gpu import gpu_problem, uses_gpu

log = logging.getLogger(__name__)


class Device:
    """The torch device and dtype of a job. `requested` is auto, cpu or cuda, by default the job's `nodes.device`."""

    def __init__(self, job: JobFile, requested: str = "") -> None:
        self.dtype = torch.float64 if job.train.dtype == "float64" else torch.float32
        self._requested = requested or job.nodes.device
        self._torch_device: torch.device | None = None

    @property
    def torch_device(self) -> torch.device:
        """The device, opened when it is first asked for."""
        if self._torch_device is None:
            on_gpu = self._requested == "cuda" or uses_gpu(torch, self._requested)
            self._torch_device = torch.device("cuda" if on_gpu else "cpu")
            if self._torch_device.type == "cuda":
                # Without this setting, cuBLAS may sum in another order each time.
                os.environ.setdefault("CUBLAS_WORKSPACE_CONFIG", ":4096:8")
                torch.use_deterministic_algorithms(True, warn_only=True)
            elif (warning := gpu_problem(torch, self._requested)) is not None:
                log.warning("%s", warning)
        return self._torch_device

    @property
    def problem(self) -> str | None:
        """The reason why a job that requires a GPU cannot run on this node, or None."""
        return gpu_problem(torch, self._requested) if self._requested == "cuda" else None
