"""The FedAvg jobs on which foglearn, Flower and FLARE are compared.

Each function returns a Workload, and writes every node's training examples and the initial weights to a folder, so that
all systems start from the same data and the same model.
"""

from __future__ import annotations

import os
from dataclasses import replace
from pathlib import Path
from typing import Final

import numpy as np

from bench.peers.apps.workload import Workload
from fog_learning.data import Dataset, partition
from fog_learning.data.loading import load_dataset
from fog_learning.job.sections import Partition
from fog_learning.models.initial_weights import initial_weights
from fog_learning.models.zoo import MlpParameters, mlp

SEED: Final = 0
ENDLESS_ROUNDS: Final = 10_000
"""More rounds than any system closes while it is measured."""
MNIST_ROUNDS: Final = 3
MNIST_TARGET: Final = 0.96
"""Four nodes first reach this accuracy in the last round."""
RACE_TARGET: Final = 0.95


def dataset(name: str) -> Dataset:
    """Load a built-in data set, or one in $FOGLEARN_DATA. Raise DataError if it is missing."""
    return load_dataset(name, {}, os.environ)


def bare_rounds(folder: Path, nodes: int) -> Workload:
    """Return a job of 1 M parameters with one step on one example a round, so that a round is almost all overhead."""
    workload = Workload(
        str(folder),
        nodes=nodes,
        rounds=ENDLESS_ROUNDS,
        input_shape=[1, 8, 8],
        hidden=[963, 963],
        classes=10,
        local_steps=1,
        batch_size=1,
        lr=0.001,
        shift=0.0,
        divide=16.0,
    )
    return _write(workload, dataset("digits"))


def large_rounds(folder: Path, nodes: int) -> Workload:
    """Return a job like that of `bare_rounds`, with 25 M parameters.

    They are spread over 25 layers, because FLARE streams tensor by tensor and would gain nothing with one wide layer.
    """
    workload = Workload(
        str(folder),
        nodes=nodes,
        rounds=ENDLESS_ROUNDS,
        input_shape=[1, 8, 8],
        hidden=[998] * 26,
        classes=10,
        local_steps=1,
        batch_size=1,
        lr=0.001,
        shift=0.0,
        divide=16.0,
        streams=True,
    )
    return _write(workload, dataset("digits"))


def one_round(folder: Path, hidden: list[int]) -> Workload:
    """Return a job with a single round on one node, for measurements behind a bad link."""
    workload = Workload(
        str(folder),
        nodes=1,
        rounds=1,
        input_shape=[1, 8, 8],
        hidden=hidden,
        classes=10,
        local_steps=1,
        batch_size=1,
        lr=0.001,
        shift=0.0,
        divide=16.0,
        polls_fast=False,
        exact=True,
    )
    return _write(workload, dataset("digits"))


def mnist(folder: Path, nodes: int) -> Workload:
    """Return a job that trains on MNIST for one epoch in each round."""
    data = dataset("mnist")
    batch_size = 50
    steps = len(data.train_y) // nodes // batch_size
    workload = Workload(
        str(folder),
        nodes=nodes,
        rounds=MNIST_ROUNDS,
        input_shape=[1, 28, 28],
        hidden=[128],
        classes=10,
        local_steps=steps,
        batch_size=batch_size,
        lr=0.1,
        shift=33.3,
        divide=78.6,
    )
    return _write(workload, data)


def race(folder: Path, nodes: int) -> Workload:
    """Return the job of `mnist` for an unequal fleet, with shorter rounds, and more than RACE_TARGET takes."""
    workload = replace(mnist(folder, nodes), rounds=30, local_steps=100, polls_fast=False, unequal=True)
    data = dataset("mnist")
    np.savez(
        workload.test_file, x_train=data.train_x[:10], y_train=data.train_y[:10], x_test=data.test_x, y_test=data.test_y
    )
    return workload


def _write(workload: Workload, data: Dataset) -> Workload:
    for slot, rows in enumerate(partition(data.train_y, workload.nodes, Partition(), SEED)):
        # Without test examples in the file, foglearn would hold out some of the training examples.
        np.savez(
            workload.rows_file(slot),
            x_train=data.train_x[rows],
            y_train=data.train_y[rows],
            x_test=data.test_x[:10],
            y_test=data.test_y[:10],
        )
    model = mlp(MlpParameters(tuple(workload.hidden)), tuple(workload.input_shape), workload.classes)
    np.savez(
        workload.model_file,
        allow_pickle=False,
        **{name: value.astype(np.float32) for name, value in initial_weights(model, seed=SEED).items()},
    )
    return workload
