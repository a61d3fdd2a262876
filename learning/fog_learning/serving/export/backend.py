"""Gives a node what it needs to run an export job, which converts a trained model to ONNX. Does not import torch.

The values that its ops exchange are plain bytes.
"""

from __future__ import annotations

import dataclasses
import os
from collections.abc import Mapping, Sequence
from functools import cached_property
from importlib.util import find_spec
from pathlib import Path
from typing import Any

from msgspec import UNSET
from msgspec.structs import replace

from fog_common.disclosure import problem_of, public
from fog_common.errors import ConfigError, FogError
from fog_common.telemetry.node_speed import NodeSpeed
from fog_common.wire.data.inputs import Inputs
from fog_learning.core.backend import BackendDefaults, OpResult
from fog_learning.core.op import resolve_function
from fog_learning.core.registry import plan_of
from fog_learning.data import Dataset, LoadOptions
from fog_learning.data.loading import load_dataset
from fog_learning.data.splits.exit_holdout import split_exit_holdout
from fog_learning.job.pretrained import pretrained_of
from fog_learning.job.registry_model import card_learner, registered_model
from fog_learning.job.sections import JobFile
from fog_learning.models import needs_torch_to_export, resolve_model
from fog_learning.models.exits import parse_exit_keys
from fog_learning.serving.export.plan import ExportPlan
from fog_learning.training.backends.model_outline import full_dataset
from fog_learning.training.backends.pretrained_rows import wrap_reader_for_pretrained
from fog_learning.training.process.parent import LearnerProcess


class ExportBackend(BackendDefaults):
    """Gives the export ops the version's model card, this node's data, and the Learner's process.

    Args:
        job: The export job. Its `method` section becomes `plan`, and the file of the trained weights `source`.
        slots: Unused. Other backends get the number of each task's part of the training data here.
        roster_size: Unused. Other backends get the total number of those parts here.
        paths: The location of each data set on this node, from the agent's `datasets:`.
        allow_models: The model code that may run on this node, from the agent's `allow_models:`.
        weights: The files of pretrained weights, by name.
        project: The folder with the code of the version's Learner, which this node trusts.

    Raises:
        ConfigError: The job lacks the registry details that the coordinator fills in.
    """

    def __init__(
        self,
        job: JobFile,
        slots: Mapping[str, int],
        roster_size: int,
        paths: Mapping[str, str] | None = None,
        allow_models: Sequence[str] = (),
        *,
        weights: Mapping[str, str] | None = None,
        project: Path | None = None,
    ) -> None:
        registered = registered_model(job)
        self._method, plan = plan_of(job)
        if (
            registered is None
            or registered.card is None
            or registered.source is None
            or not isinstance(plan, ExportPlan)
        ):
            raise ConfigError("the job needs a model of a coordinator's registry; submit it")
        self.card = registered.card
        self.source = registered.source
        self.precision = registered.precision  # the type of the exported weights
        self.plan = plan
        self.version = registered.registry  # its name in the registry, such as NAME:3
        self.job = replace(job, loss="mse" if self.card.loss == "mse" else "cross_entropy")
        self.allow_models = allow_models
        self._paths = paths or {}
        self.weight_files = weights or {}
        self._project = project

    @cached_property
    def dataset(self) -> Dataset:
        """The data set, within the job's row limits. Raises DataError if this node does not have it."""
        return self._full_dataset.limit_rows(self.job.data.train_limit, self.job.data.test_limit, self.job.seed)

    @cached_property
    def held_out(self) -> Dataset | None:
        """The data set with only the training rows set aside for tuning early exits, or None if there are none.

        Raises DataError as `dataset` does.
        """
        _, held_out_rows = split_exit_holdout(self._full_dataset, parse_exit_keys(self.card.model).exit_holdout)
        return self._full_dataset.select_training_rows(held_out_rows) if len(held_out_rows) else None

    @cached_property
    def _full_dataset(self) -> Dataset:
        inputs = self.card.inputs
        image = inputs.image if inputs and inputs.image else None

        def read(name: str, paths: Mapping[str, str], env: Mapping[str, str], columns: LoadOptions) -> Dataset:
            if inputs and inputs.sound:
                columns = dataclasses.replace(columns, input_shape=(1, inputs.sound.length))
            return load_dataset(name, paths, env, dataclasses.replace(columns, image_input=image))

        reader = wrap_reader_for_pretrained(pretrained_of(self.card.model), self.weight_files, read)
        return full_dataset(self.job, reader, self._paths, os.environ, self.job.data)

    def learner_process(self) -> LearnerProcess:
        """Prepare the Learner's process, which starts on first use. Raises Refused if its code may not run here."""
        learner_settings = card_learner(self.card)
        assert learner_settings is not None
        return LearnerProcess(
            learner_settings,
            allow_models=self.allow_models,
            seed=self.card.seed or 0,
            threads=self.job.resources.threads,
            project=self._project,
            paths=self._paths,
            weights=self.weight_files,
        )

    def preflight(self) -> list[str]:
        """Return the problems that keep this node from starting the job.

        They are marked `public`, which means that they quote no data and may leave the node.
        """
        # A Learner may have its own environment, and its process reports the packages missing there.
        needs_torch = needs_torch_to_export(self.card.model)
        packages = ["onnx", "onnxruntime", *(["torch", "onnxscript"] if needs_torch else [])]
        if missing := [name for name in packages if find_spec(name) is None]:
            extra = "foglearn[export-torch]" if needs_torch else "foglearn[export]"
            return [public(f"this node lacks {', '.join(missing)}: pip install '{extra}', or choose another node")]
        try:
            if needs_torch:
                # This checks that the node may run the model's code, so the input shape and class count are dummies.
                resolve_model(self.card.model, (1,), 1, self.allow_models)
            elif self.card.learner is not UNSET:
                self.learner_process()
        except FogError as error:
            return [problem_of(error, reads_rows=False)]
        return []

    def speed(self) -> NodeSpeed:
        """Return no measurements, because the benchmark op needs torch."""
        return NodeSpeed()

    def assign(self, slots: Mapping[str, int], roster_size: int, inputs: Inputs | None = None) -> None:
        """Take the columns' vocabularies from `inputs`, because the card in the job file lacks them.

        `slots` and `roster_size` are ignored, since the job's only task uses all rows of its node.
        """
        if inputs is not None and self.card.inputs is not None:
            self.card = replace(self.card, inputs=replace(self.card.inputs, columns=inputs.columns))

    def run(self, op: str, task: str, inputs: Mapping[str, Any], params: Mapping[str, Any]) -> OpResult:
        result: OpResult = resolve_function(self._method.op(op).function)(self, task, inputs, params)
        return result

    def encode(self, value: Any) -> bytes:
        return bytes(value)

    def decode(self, content: Any) -> bytes:
        return bytes(content)
