"""Values that are no tensors pass through the backends as they are: transient ones, logs, arguments and results."""

from __future__ import annotations

from typing import Any

import numpy as np
import pytest
from msgspec.structs import replace

from fog_learning.core.arrays import Arrays
from fog_learning.core.backend import OpResult, open_backend
from fog_learning.core.op import Engine, Op
from fog_learning.validation.job_reader import job_from


def echo(backend: Any, task: str, inputs: dict[str, Any], numbers: dict[str, Any]) -> OpResult:
    return {
        "old": inputs["cache"],
        "new": [inputs["missing"]],
        "result": inputs["argument"],
        "weights": inputs["weights"],
    }, {}


@pytest.mark.parametrize(("name", "engine"), [("plain", "plain"), ("torch", "plain"), ("torch", "torch")])
def test_non_tensor_values_pass_through_an_op_unchanged(name: str, engine: Engine):
    backend: Any = open_backend(
        name, job_from({"name": "j", "method": {"name": "fedavg"}, "model": {"name": "mlp"}}, "test"), {}, 1
    )
    backend._method = replace(
        backend._method, ops=(Op(name="echo", function=f"{__name__}:echo", family="echo", engine=engine),)
    )
    cache, argument = object(), {"raw": b"bytes"}
    outputs, _ = backend.run(
        "echo",
        "task",
        {"cache": cache, "missing": None, "argument": argument, "weights": Arrays({"w": np.ones(2)})},
        {},
    )
    assert outputs["old"] is cache and outputs["result"] is argument and outputs["new"] == [None]
    assert backend.decode(backend.encode(outputs["weights"]))["w"].tolist() == [1.0, 1.0]
