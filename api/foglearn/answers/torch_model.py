"""Lets torch take the place of ONNX Runtime in a local session, for the results that have no graph without it."""

from __future__ import annotations

from collections.abc import Sequence
from types import SimpleNamespace

import numpy as np
import torch
from msgspec import UNSET
from msgspec.structs import replace

from fog_common.wire.data.anomalies import ANOMALY_OUTPUT, SCORE_OUTPUT
from fog_common.wire.serving.deployment import Signature, TensorSpec
from fog_learning.core.arrays import Array
from fog_learning.serving.inference.session import BadRun, Feed, Terminable
from fog_learning.serving.local_session import LocalSession
from fog_learning.serving.results.loaded import LoadedModel
from fog_learning.serving.results.result_file import assumptions
from fog_learning.training.losses import one_label_per_row
from foglearn.answers.files import is_single_file
from foglearn.answers.local_model import LocalModel
from foglearn.answers.rows import encode_raw, signature_for


class TorchModel(LocalModel):
    """A loaded result with the signature that it would be served with.

    With `by_source`, it has an input of encoded rows for each source, in which NaN stands for an absent example.
    """

    def __init__(self, name: str, module: LoadedModel, by_source: bool = False) -> None:
        self._module = module
        self._label_shape = module.inputs.label_shape
        module.needs_names = False  # the signature has that rule, and named columns reach the module as tensors
        outputs: tuple[TensorSpec, ...]
        if module.threshold is not None:
            outputs = (TensorSpec(SCORE_OUTPUT, "FP64", (-1,)), TensorSpec(ANOMALY_OUTPUT, "BOOL", (-1,)))
        elif self._label_shape:
            outputs = (TensorSpec("classes", "INT64", (-1, *self._label_shape)),)
        else:
            outputs = (TensorSpec("output", "FP64", (-1, len(module.classes or module.target_shift) or -1)),)
        classes = module.classes if outputs[0].name == "output" else ()
        signature = replace(signature_for(module.inputs), outputs=outputs, classes=classes, probabilities=False)
        if by_source:
            self.sources = module.sources
            specs = tuple(TensorSpec(name, "FP64", (-1, *each.shape)) for name, each in module.sources.items())
            signature = Signature(specs, outputs, classes, finite=False, probabilities=False)
        elif module.sources:
            signature = replace(signature, needs_names=UNSET)
        super().__init__(name, LocalSession(self, signature), module.card, assumptions(module.card))
        self._session.tokenizer = module.tokenizer
        self._session.review_words(module.inputs)

    def for_files(self, file_args: Sequence[str]) -> LocalModel:
        if self._module.sources and not is_single_file(file_args):
            return TorchModel(self.name, self._module, by_source=True)
        return self

    def options(self) -> Terminable:
        return SimpleNamespace(terminate=False)

    def seconds(self, outputs: list[str], feed: Feed) -> float:
        return 0.0

    @torch.no_grad()  # type: ignore[untyped-decorator]
    def run(self, outputs: list[str], feed: Feed, options: Terminable | None = None) -> list[Array]:
        module = self._module
        try:
            if self.sources:
                return [self._run_sources(feed)]
            rows = torch.tensor(encode_raw(module.columns, self.signature, [*feed.values()]))
            if shape := self._label_shape:  # one by one, as a vocabulary's scores are large
                labels = torch.empty(1, *shape, dtype=torch.int64)
                scores = (one_label_per_row(module(row), labels)[0] for row in rows.split(1))
                return [np.stack([each.argmax(1).reshape(shape).numpy() for each in scores])]
            output = module(rows).double()
        except Exception as error:  # the rows are the user's own, so the message may quote them
            raise BadRun(f"{type(error).__name__}: {error}") from error
        if module.threshold is None:
            return [output.reshape(len(output), -1).numpy()]
        return [output.numpy(), module.is_anomaly(output).numpy()]

    def _run_sources(self, feed: Feed) -> Array:
        """Run together the examples that have the same sources."""
        has_source = np.stack([~np.isnan(x.reshape(len(x), -1)).all(1) for x in feed.values()], axis=1)
        groups = [np.flatnonzero((has_source == mask).all(1)) for mask in np.unique(has_source, axis=0)]
        outputs = [
            self._module(
                {name: torch.tensor(feed[name][rows]) for name in np.array([*feed])[has_source[rows[0]]].tolist()}
            )
            for rows in groups
        ]
        return np.asarray(torch.cat(outputs).double().numpy()[np.concatenate(groups).argsort()])
