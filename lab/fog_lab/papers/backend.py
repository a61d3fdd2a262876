"""Opens the backend that runs the ops of a paper's experiment.

A data set is read once for all runs, because some take longer to unpack than to train on.
"""

from __future__ import annotations

from collections.abc import Mapping
from dataclasses import replace
from typing import Final

from fog_learning.core.backend import Backend
from fog_learning.core.registry import method_of
from fog_learning.data import Dataset, LoadOptions
from fog_learning.data.loading import load_dataset
from fog_learning.job.sections import JobFile
from fog_learning.training.backends.torch import TorchBackend
from fog_sim.costs import OpCosts, model_costs
from fog_sim.exact_consensus import ExactBackend

_cached_dataset: Final[dict[tuple[str, LoadOptions], Dataset]] = {}
"""The data set that was read last. One is enough, because experiments use their data sets one after the other."""


def load_dataset_cached(
    name: str, paths: Mapping[str, str], env: Mapping[str, str], columns: LoadOptions = LoadOptions()
) -> Dataset:
    """Load a data set like `load_dataset`, and keep it in memory until another one is read.

    `columns` holds all options for reading it. The data is always read in full and without regard to the model's input
    shape, so that runs with different models share it.
    """
    columns = replace(columns, read_mode="whole", input_shape=())
    if (name, columns) not in _cached_dataset:
        _cached_dataset.clear()
        _cached_dataset[name, columns] = load_dataset(name, paths, env, columns)
    return _cached_dataset[name, columns]


def open_torch_backend(job: JobFile, roster_size: int) -> TorchBackend:
    """Open a job's backend for an experiment that calls the ops itself.

    It has no tasks, and so gets an empty mapping of tasks to slots. `evaluates` lets it evaluate on the test data.
    """
    return TorchBackend(job, {}, roster_size, device="cpu", threads=1, evaluates=True, read=load_dataset_cached)


def open_backend(
    job: JobFile, slots: dict[str, int], roster_size: int, kind: type[TorchBackend] = ExactBackend, device: str = "cpu"
) -> tuple[Backend, OpCosts]:
    """Return the backend of a simulated run, and the modelled costs of its ops.

    `slots` maps the name of each task that trains to its slot. `kind` may be a subclass of TorchBackend that observes
    or alters some ops. The default, ExactBackend, remembers the full value behind each sketch that the nodes exchange
    in consensus averaging, in order to measure the error.
    """
    backend = kind(job, slots, roster_size, device=device, threads=1, evaluates=True, read=load_dataset_cached)
    model_spec = backend.models.spec
    test_examples = backend.rows.test_count() if method_of(job).reads_data else 0
    return backend, model_costs(job, model_spec, test_examples, roster_size)
