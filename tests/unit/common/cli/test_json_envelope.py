"""What `--json` prints is JSON at every depth."""

from __future__ import annotations

import json
import math
from pathlib import Path

import numpy as np
import pytest
from msgspec import Struct, field

from fog_common.cli.json_envelope import error_json, success_json


class Reading(Struct):
    score: float = field(name="value")
    photo: bytes = b"ab"


@pytest.mark.parametrize(
    ("value", "expected"),
    [
        ((Reading(math.nan),), [{"value": None, "photo": "YWI="}]),
        ({1: math.inf, np.int64(2): -math.inf}, {"1": None, "2": None}),
        (Path("a/b"), "a/b"),
        ([np.float32(0.5), np.float32("nan"), np.bool_(True), np.arange(2)], [0.5, None, True, [0, 1]]),
    ],
)
def test_a_nested_value_becomes_data(value, expected):
    error = RuntimeError()
    error.details = {"deep": value}
    assert json.loads(success_json({"deep": value}))["data"]["deep"] == expected
    assert json.loads(error_json(error, 1))["error"]["deep"] == expected


@pytest.mark.parametrize("value", [object(), Reading(object()), {(1, 2): 3}, range(2)])
def test_an_unknown_type_raises(value):
    with pytest.raises(TypeError):
        success_json({"deep": [value]})
