"""A tiny model whose correct answers are known bit for bit, for checking a serving fleet under faults.

It returns each input row plus version / 1024, so an answer shows which version computed it. All sums are exact in
float32, however the requests are batched.
"""

from __future__ import annotations

from typing import Final

import msgspec
import numpy as np
from blake3 import blake3
from numpy.typing import NDArray

from fog_common.wire.api.jobs import MODEL_CARD_KEY, ModelCard
from fog_common.wire.data.inputs import Inputs
from fog_learning.core.arrays import Arrays
from fog_learning.models import resolve_model

NAME: Final = "loop"
WIDTH: Final = 4
Rows = NDArray[np.float32]


def result_file(version: int, inverted: bool = False) -> bytes:
    """Return a model file as a training job would write it, with the linear layers fc1, fc2 and head.

    Each layer adds a different part of version / 1024, so the answer is wrong if one is skipped, repeated or of another
    version. All versions predict the same class, except an `inverted` one, whose last layer negates its input.
    """
    inputs = Inputs((WIDTH,), (0.0,), (1.0,), classes=tuple("abcd"))
    card = ModelCard(job=NAME, model={"name": "mlp", "hidden": [WIDTH, WIDTH]}, outputs=WIDTH, inputs=inputs)
    identity = np.eye(WIDTH)
    bias_step = np.full(WIDTH, version / 8192)
    values = identity, bias_step, identity, 2 * bias_step, -identity if inverted else identity, 5 * bias_step
    names = resolve_model(card.model, inputs.shape, WIDTH).parameter_shapes()
    weights = {name: value.astype(np.float32) for name, value in zip(names, values, strict=True)}
    return bytes(Arrays(weights).encode({MODEL_CARD_KEY: msgspec.json.encode(card).decode()}))


def request_rows(client: int, request_number: int) -> Rows:
    """Return a request's input of 1 to 3 rows. No two requests have a row in common."""
    return np.array([(client, *divmod(request_number, 1024), row) for row in range(1 + request_number % 3)], np.float32)


def digest_of(values: bytes) -> str:
    return str(blake3(values).hexdigest())


def expected_digest(client: int, request_number: int, version: int) -> str:
    return digest_of((request_rows(client, request_number) + np.float32(version / 1024)).tobytes())
