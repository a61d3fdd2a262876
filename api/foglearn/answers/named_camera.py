"""Has photos judged by one camera's baseline, for `fogctl predict --machine`."""

from __future__ import annotations

from collections.abc import Sequence

from fog_common.errors import ConfigError
from fog_common.wire.data.baselines import MACHINE_INPUT
from fog_common.wire.text import format_list, printable
from fog_learning.serving.inference.messages import InferAnswer, InferTensor, pack_texts
from foglearn.prediction import ServedModel


class NamedCamera:
    """A ServedModel that adds the camera's name to each request."""

    def __init__(self, model: ServedModel, name: str) -> None:
        self._model, self._name = model, name
        self.route, self.signature, self.signature_of = model.route, model.signature, model.signature_of
        self.request_bytes = model.request_bytes
        baselines = model.signature.baselines
        if not baselines:
            raise ConfigError("--machine needs the model `baseline`; leave it out")
        if not baselines.number_of(name):
            names = format_list([printable(each) for each in baselines.numbers if each]) or "none by name"
            raise ConfigError(f"--machine: {printable(name)} does not name one camera; the model has learned {names}")

    def infer(
        self, inputs: Sequence[InferTensor], id: str = "", deadline_s: float = 10.0, version: int = 0
    ) -> tuple[str, InferAnswer]:
        rows = inputs[0].shape[0]
        names = InferTensor(MACHINE_INPUT, "BYTES", (rows,), pack_texts([self._name] * rows))
        return self._model.infer((inputs[0], names), id, deadline_s, version)
