"""A Learner whose whole model has the shapes that examples/lora trains: twelve adapters of rank 8, and DistilBERT's head."""

from __future__ import annotations

from typing import Any

import torch
from torch import nn
from torch.utils.data import DataLoader, TensorDataset

import foglearn

WIDTH, RANK, ADAPTERS = 768, 8, 12


def train(model: nn.Module, loader: Any, optimizer: torch.optim.Optimizer) -> float:
    total = 0.0
    for x, y in loader:
        loss = nn.functional.cross_entropy(model(x), y)
        optimizer.zero_grad()
        loss.backward()  # type: ignore[no-untyped-call]
        optimizer.step()
        total += loss.item()
    return total / len(loader)


def evaluate(model: nn.Module, loader: Any) -> Any:
    x, y = loader.dataset.tensors
    return foglearn.class_counts(y.tolist(), model(x).argmax(1).tolist())


def learner(context: foglearn.Context) -> foglearn.TorchLearner:
    adapters = [nn.Linear(*sizes, bias=False) for _ in range(ADAPTERS) for sizes in ((WIDTH, RANK), (RANK, WIDTH))]
    model = nn.Sequential(*adapters, nn.Linear(WIDTH, WIDTH), nn.ReLU(), nn.Linear(WIDTH, 2))
    x = torch.randn(80, WIDTH, generator=torch.Generator().manual_seed(context.slot))
    y = x[:, 0].gt(0).long()
    training, held_out = (
        DataLoader(TensorDataset(x[16:], y[16:]), batch_size=8),
        DataLoader(TensorDataset(x[:16], y[:16])),
    )
    optimizer = torch.optim.AdamW(model.parameters(), 1e-3)
    return foglearn.TorchLearner(
        context, model, training, held_out, train=train, evaluate=evaluate, optimizer=optimizer
    )
