"""ViT-base with LoRA in the stages of torch.distributed.pipelining, without foglearn and without transformers.

A stage reads only its own tensors. Like ours, it has an adapter of rank 8 on every linear layer, and trains with Adam.
"""

from __future__ import annotations

import os
import time
from collections.abc import Sequence
from pathlib import Path
from typing import Final

import torch
from safetensors.torch import load_file
from torch import Tensor, nn
from torch.nn import functional

SOURCE: Final = "google/vit-base-patch16-224"
BATCH, WIDTH, TOKENS, LAYERS = 4, 768, 197, 12
LINEAR_LAYERS: Final = (
    *(f"attention.attention.{name}" for name in ("query", "key", "value")),
    *(f"{name}.dense" for name in ("attention.output", "intermediate", "output")),
)


class Block(nn.Module):
    """Block 0 is the embeddings, 1 to 12 are the layers, 13 is the last norm and 14 the head."""

    def __init__(self, stored: dict[str, Tensor], index: int) -> None:
        super().__init__()
        prefix = f"vit.encoder.layer.{index - 1}." if 0 < index <= LAYERS else "vit."
        self.index = index
        self.base = {key.removeprefix(prefix): tensor for key, tensor in stored.items() if key.startswith(prefix)}
        shapes = [self.base[f"{name}.weight"].shape for name in LINEAR_LAYERS if 0 < index <= LAYERS]
        self.adapters = nn.ModuleList(
            nn.Sequential(nn.Linear(inputs, 8, bias=False), nn.Linear(8, outputs, bias=False))
            for outputs, inputs in shapes
        )
        self.head = nn.Linear(WIDTH, 2) if index > LAYERS + 1 else None

    def forward(self, x: Tensor) -> Tensor:
        if self.head is not None:
            return self.head(x[:, 0])
        if self.index > LAYERS:
            return self._norm("layernorm", x)
        if self.index == 0:
            x = functional.conv2d(x, *self._pair("embeddings.patch_embeddings.projection"), 16).flatten(2).mT
            x = torch.cat([self.base["embeddings.cls_token"].expand(len(x), -1, -1), x], 1)
            return x + self.base["embeddings.position_embeddings"]
        normed = self._norm("layernorm_before", x)
        q, k, v = (self._linear(number, normed).unflatten(2, (-1, 64)).transpose(1, 2) for number in range(3))
        x = x + self._linear(3, functional.scaled_dot_product_attention(q, k, v).transpose(1, 2).flatten(2))
        return x + self._linear(5, functional.gelu(self._linear(4, self._norm("layernorm_after", x))))

    def _pair(self, name: str) -> tuple[Tensor, Tensor]:
        return self.base[f"{name}.weight"], self.base[f"{name}.bias"]

    def _linear(self, number: int, x: Tensor) -> Tensor:
        return functional.linear(x, *self._pair(LINEAR_LAYERS[number])) + self.adapters[number](x)

    def _norm(self, name: str, x: Tensor) -> Tensor:
        return functional.layer_norm(x, (WIDTH,), *self._pair(name), 1e-12)


def run_stage(rank: int, cuts: Sequence[int], file: str, store: str, steps: int) -> tuple[float, float]:
    """Be one stage, over gloo on loopback. Return the peak memory in MB, and the CPU seconds of a step."""
    from torch.distributed.pipelining import PipelineStage, Schedule1F1B

    os.environ["GLOO_SOCKET_IFNAME"] = "lo"
    torch.set_num_threads(1)
    bounds, stored, is_last = (0, *cuts, LAYERS + 3), load_file(file), rank == len(cuts)
    part = nn.Sequential(*(Block(stored, index) for index in range(*bounds[rank : rank + 2])))
    optimiser = torch.optim.Adam(part.parameters(), lr=0.0005)
    x, y = torch.randn(BATCH, 3, 224, 224), torch.arange(BATCH) % 2
    torch.distributed.init_process_group("gloo", init_method=f"file://{store}", rank=rank, world_size=len(cuts) + 1)
    crossing = torch.zeros(1, TOKENS, WIDTH, requires_grad=True)
    ends = crossing if rank else x[:1], torch.zeros(1, 2, requires_grad=True) if is_last else crossing
    stage = PipelineStage(part, rank, len(cuts) + 1, torch.device("cpu"), *ends)
    schedule = Schedule1F1B(stage, BATCH, loss_fn=functional.cross_entropy)
    started_at = 0.0
    for step in range(-1, steps):
        started_at = time.process_time() if step == 0 else started_at
        optimiser.zero_grad()
        schedule.step(*([] if rank else [x]), target=y if is_last else None)
        optimiser.step()
    cpu_s = (time.process_time() - started_at) / steps
    torch.distributed.barrier()
    torch.distributed.destroy_process_group()
    return int(Path("/proc/self/status").read_text().split("VmHWM:")[1].split()[0]) * 1024 / 1e6, cpu_s
