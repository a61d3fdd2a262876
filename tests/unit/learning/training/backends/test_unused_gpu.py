"""`nodes.device: auto` warns if it falls back to the CPU on a machine with a GPU."""

from __future__ import annotations

from functools import partial
from pathlib import Path

import pytest
import torch

from fog_common.system.board import unused_gpu_warning
from fog_learning.training import gpu
from fog_learning.training.backends import device
from fog_learning.training.job_warnings import take_warnings
from fog_learning.training.process import child
from support.backends import JOB
from support.boards import write_tree


@pytest.mark.parametrize(
    ("sign", "wanted", "cuda", "words"),
    [
        ("etc/nv_tegra_release", "auto", None, "its torch is built without CUDA"),
        ("proc/driver/nvidia/version", "auto", "13.0", "torch cannot open it; run `fog-agent install` again"),
        ("etc/nv_tegra_release", "cpu", None, ""),
        ("etc/os-release", "auto", None, ""),
    ],
)
def test_a_worker_and_a_learner_warn_why_the_gpu_is_unused(
    tmp_path: Path, monkeypatch, caplog, sign: str, wanted: str, cuda: str | None, words: str
) -> None:
    monkeypatch.setattr(gpu, "unused_gpu_warning", partial(unused_gpu_warning, root=write_tree(tmp_path, **{sign: ""})))
    monkeypatch.setattr(torch.cuda, "is_available", lambda: False)
    monkeypatch.setattr(torch.version, "cuda", cuda)
    opened = device.Device(JOB, wanted)
    assert opened.torch_device.type == opened.torch_device.type == child._resolve_device(wanted) == "cpu"
    for warnings in (caplog.messages, take_warnings()):
        assert [words in line and "computes on the CPU" in line for line in warnings] == ([True] if words else [])
