"""A module of the user's own cannot be trained over several sources, and the preflight says so."""

from __future__ import annotations

from pathlib import Path

import pytest
from msgspec.structs import replace

from fog_learning.training.backends.torch import TorchBackend
from support import uncut
from support.one_network import job_for


@pytest.mark.parametrize("method", [{"name": "fpl"}, {"name": "split"}])
def test_a_module_of_ones_own_is_refused_in_a_sentence(tmp_path: Path, method: dict[str, str]) -> None:
    job = replace(job_for("mlp", "sgd", 2, steps=10), model={"import": "support.modules:Residual"}, method=method)
    backend = TorchBackend(job, {"source-0": 0}, 2, {"toy": str(uncut.toy(tmp_path))}, env={}, allow_models=["support.modules"])
    assert backend.preflight() == [
        "model support.modules:Residual is a custom module, which cannot be trained over several sources; choose a built-in model"
    ]
