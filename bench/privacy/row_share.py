"""Measures how much the sum of a group's updates reveals about the update of its largest node.

    python -m bench.privacy.row_share

Secure aggregation shows the server only that sum, which hides little if one node has most of the data. Here one node
has a given share of 6000 rows (MNIST images), and the others divide the rest evenly. Each trains an MLP for one epoch,
starting from a model that was trained on other rows. The output is the correlation of the large node's update with the
sum, as a mean over seeds. MNIST must be in $FOGLEARN_DATA.
"""

from __future__ import annotations

import sys
from copy import deepcopy
from statistics import fmean
from typing import Final

import numpy as np
import torch
from torch import Tensor, nn
from torch.nn.utils import parameters_to_vector

from fog_learning.training.backends.torch import TorchBackend
from fog_learning.validation.job_reader import job_from

ROWS, BATCH, SEEDS = 6000, 32, 3
GROUPS: Final = {
    3: (1 / 3, 0.4, 0.5, 0.7, 0.9),
    10: (0.1, 0.2, 0.3, 0.4, 0.5, 0.7, 0.9),
    32: (1 / 32, 0.1, 0.2, 0.3, 0.4, 0.5, 0.7, 0.9),
}
"""For each number of nodes in a group, the shares of the rows that its largest node is given."""


def train_copy(model: nn.Module, x: Tensor, y: Tensor) -> nn.Module:
    model = deepcopy(model)
    optimizer = torch.optim.SGD(model.parameters(), lr=0.05)
    for inputs, labels in zip(x.split(BATCH), y.split(BATCH), strict=True):
        optimizer.zero_grad()
        torch.autograd.backward(nn.functional.cross_entropy(model(inputs), labels))
        optimizer.step()
    return model


def correlations(model: nn.Module, x: Tensor, y: Tensor, nodes: int, share: float) -> tuple[float, float]:
    """Return the correlation of the largest node's update with the group's sum, and with the sum of the others."""
    largest_rows = round(share * ROWS)
    start = parameters_to_vector(model.parameters()).detach()
    rows_by_node = [torch.arange(largest_rows), *torch.arange(largest_rows, ROWS).tensor_split(nodes - 1)]
    update, *others = (
        len(rows) * (parameters_to_vector(train_copy(model, x[rows], y[rows]).parameters()).detach() - start)
        for rows in rows_by_node
    )
    others_sum = torch.stack(others).sum(0)
    return float(np.corrcoef(update, update + others_sum)[0, 1]), float(np.corrcoef(update, others_sum)[0, 1])


def main() -> None:
    job = job_from(
        {
            "name": "share",
            "method": {"name": "fedavg"},
            "model": {"name": "mlp"},
            "data": {"name": "mnist", "train_limit": 4 * ROWS},
        }
    )
    rows = TorchBackend(job, {}, 1, device="cpu", threads=1).rows.train(0)
    images = rows.unscaled_inputs(slice(None)).flatten(1) / 255
    setups = []
    for seed in range(SEEDS):
        torch.manual_seed(seed)
        order = torch.randperm(len(images))
        private_rows, pretraining_rows = order[:ROWS], order[ROWS:]
        model = train_copy(
            nn.Sequential(nn.Linear(784, 64), nn.ReLU(), nn.Linear(64, 10)),
            images[pretraining_rows],
            rows.y[pretraining_rows],
        )
        setups.append((model, images[private_rows], rows.y[private_rows]))
    for nodes, shares in GROUPS.items():
        for share in shares:
            with_sum, with_others = zip(*(correlations(*setup, nodes, share) for setup in setups), strict=True)
            sys.stdout.write(
                f"{nodes} nodes, share {share:.2f}: {fmean(with_sum):.3f} with the sum, "
                f"{fmean(with_others):.3f} with the others\n"
            )


if __name__ == "__main__":
    main()
