"""The steps of `network.py` without foglearn. Each function runs in a fresh process with one thread."""

from __future__ import annotations

import os
import time
from pathlib import Path

import torch
from torch import nn

from bench.cut.network import FRONT_BLOCKS, resnet18

SHAPE, CLASSES, BATCH = (3, 32, 32), 10, 16
LR, MOMENTUM = 0.001, 0.9


def front_peak_mb() -> float:
    """Train only the front, and return the process's peak memory."""
    front, optimiser = _stage(slice(FRONT_BLOCKS))
    for _ in range(10):
        optimiser.zero_grad()
        front(torch.randn(BATCH, *SHAPE)).mean().backward()
        optimiser.step()
    return int(Path("/proc/self/status").read_text().split("VmHWM:")[1].split()[0]) * 1024 / 1e6


def pipeline_cpu_s(rank: int, store: str, steps: int) -> float:
    """Be one of two stages of torch.distributed.pipelining, over gloo on loopback. Return the CPU seconds of a step."""
    from torch.distributed.pipelining import PipelineStage, ScheduleGPipe

    os.environ["GLOO_SOCKET_IFNAME"] = "lo"
    part, optimiser = _stage(slice(FRONT_BLOCKS, None) if rank else slice(FRONT_BLOCKS))
    torch.distributed.init_process_group("gloo", init_method=f"file://{store}", rank=rank, world_size=2)
    schedule = ScheduleGPipe(PipelineStage(part, rank, 2, torch.device("cpu")), 1, nn.functional.cross_entropy)
    x, y = torch.randn(BATCH, *SHAPE), torch.arange(BATCH) % CLASSES
    started_at = 0.0
    for step in range(-2, steps):
        started_at = time.process_time() if step == 0 else started_at
        optimiser.zero_grad()
        _ = schedule.step(target=y) if rank else schedule.step(x)
        optimiser.step()
    cpu_s = (time.process_time() - started_at) / steps
    torch.distributed.barrier()
    torch.distributed.destroy_process_group()
    return cpu_s


def _stage(blocks: slice) -> tuple[nn.Module, torch.optim.Optimizer]:
    torch.set_num_threads(1)
    with torch.device("meta"):
        part = resnet18(SHAPE, CLASSES)[blocks]
    for layer in part.to_empty(device="cpu").modules():
        if hasattr(layer, "reset_parameters"):
            layer.reset_parameters()
    return part, torch.optim.SGD(part.parameters(), lr=LR, momentum=MOMENTUM)
