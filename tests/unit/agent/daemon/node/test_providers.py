"""The key `providers`, and what `fog-agent check` says of it."""

from __future__ import annotations

import json
from pathlib import Path

import pytest

from fog_agent.commands import check
from fog_agent.shared.config import load_config
from fog_common.errors import ConfigError


@pytest.mark.parametrize(
    ("value", "message"),
    [
        ("[azure]", "providers.*azure"),
        ("[AzureExecutionProvider, cpu]", "tensorrt"),
        ("[cdua]", "cuda"),
        ("[]", "name one or more"),
        ("[cpu, cuda]", "only as the last"),
        ("[cuda, cuda]", "each once"),
    ],
)
def test_an_invalid_provider_list_is_refused(tmp_path: Path, value: str, message: str):
    (file := tmp_path / "agent.yaml").write_text(f"node: a\nproviders: {value}\n")
    with pytest.raises(ConfigError, match=message):
        load_config(file)


def test_check_fails_only_for_a_provider_that_the_file_names(monkeypatch: pytest.MonkeyPatch):
    monkeypatch.setattr(
        check, "run_module", lambda *_: (json.dumps({"tensorrt": "no libnvinfer", "cuda": ""}).encode(), None)
    )
    assert check.check_providers(None) == "cuda, cpu; tensorrt does not work: no libnvinfer"
    with pytest.raises(ConfigError, match="providers: tensorrt does not work: no libnvinfer"):
        check.check_providers(["tensorrt", "cuda"])


@pytest.mark.thorough
def test_the_default_build_of_onnx_runtime_has_only_the_cpu():
    assert check.check_providers(None).startswith("cpu; this build of ONNX Runtime has no accelerator")
