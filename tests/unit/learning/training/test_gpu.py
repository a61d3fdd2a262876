"""A GPU counts only once an operation has run on it. These tests have none, so a stand-in for torch
gives the answers.
"""

from __future__ import annotations

from types import ModuleType, SimpleNamespace

import pytest
import torch

from fog_learning.training import gpu
from fog_learning.training.backends.device import Device
from support.backends import JOB

NO_KERNEL = "CUDA error: no kernel image is available for execution on the device"


def torch_with_gpu(error: str | None) -> ModuleType:
    def ones(size: int, device: str) -> torch.Tensor:
        assert device == "cuda"
        if error is not None:
            raise RuntimeError(f"{error}\nCUDA kernel errors might be asynchronously reported at some other API call")
        return torch.ones(size)

    module = ModuleType("torch")
    vars(module).update(__version__="2.9.0", ones=ones, cuda=SimpleNamespace(is_available=lambda: True))
    return module


@pytest.mark.parametrize("wanted", ["auto", "cuda"])
def test_a_gpu_that_computes_is_used(wanted):
    working = torch_with_gpu(None)
    assert gpu.uses_gpu(working, wanted) and gpu.gpu_problem(working, wanted) is None
    assert not gpu.uses_gpu(working, "cpu")


@pytest.mark.parametrize("wanted", ["auto", "cuda"])
def test_a_gpu_without_kernels_is_not_used_and_the_cause_is_named(wanted):
    broken = torch_with_gpu(NO_KERNEL)
    assert not gpu.uses_gpu(broken, wanted)
    assert f"torch 2.9.0 finds a GPU on which its first operation fails ({NO_KERNEL});" in gpu.gpu_problem(
        broken, wanted
    )


@pytest.mark.skipif(torch.cuda.is_available(), reason="this machine has a GPU")
def test_the_built_in_backend_falls_back_with_auto_and_fails_with_cuda(monkeypatch, caplog):
    monkeypatch.setattr(torch.cuda, "is_available", lambda: True)
    auto = Device(JOB, "auto")
    assert auto.problem is None and auto.torch_device.type == "cpu"
    assert "computes on the CPU" in caplog.text and "first operation fails" in caplog.text
    assert Device(JOB, "cuda").problem.startswith("nodes.device is cuda, but torch")
