"""Each kind of served model reaches a provider. The stand-in for it is a second session on the CPU."""

from __future__ import annotations

import numpy as np
import onnxruntime
import pytest

from fog_common.errors import OpError
from fog_common.wire.serving.deployment import ProviderState
from fog_learning.serving.inference.onnx_sessions import built_providers, runtime_session
from fog_learning.serving.providers import sessions
from fog_learning.serving.providers.choice import ProviderSelector
from fog_learning.serving.providers.survey import MATMUL_MODEL
from fog_learning.serving.runtime.onnx_backend import OnnxBackend
from fog_learning.validation.job_reader import job_from
from support.providers import KINDS, InProcessProvider, load_model
from support.serving import serving_job


@pytest.mark.parametrize("kind", KINDS)
def test_a_provider_computes_every_graph(kind: str):
    backend = OnnxBackend(job_from(serving_job()), {}, 1)
    expected = load_model(backend, kind)()
    process = InProcessProvider(lambda content: lambda feed, session=runtime_session(content): session.run([], feed))
    backend = OnnxBackend(job_from(serving_job()), {}, 1)
    backend.providers = ProviderSelector(None, ["cuda"], lambda name: process)
    compute = load_model(backend, kind)
    assert backend.providers.state(1) == ProviderState(("cuda",))
    assert np.array_equal(compute(), expected) and process.requests >= (5 if kind == "exits" else 1)


def test_the_provider_of_azure_is_not_among_those_of_the_build(monkeypatch: pytest.MonkeyPatch):
    monkeypatch.setattr(
        onnxruntime,
        "get_available_providers",
        lambda: ["AzureExecutionProvider", "CUDAExecutionProvider", "CPUExecutionProvider"],
    )
    assert built_providers() == ["cuda"]


@pytest.mark.filterwarnings("ignore:Specified provider")
def test_a_silent_fallback_of_the_runtime_to_the_cpu_is_an_error(
    monkeypatch: pytest.MonkeyPatch, capfd: pytest.CaptureFixture[str]
):
    """capfd restores standard error."""
    monkeypatch.setenv("NVIDIA_TF32_OVERRIDE", "1")
    with pytest.raises(OpError, match="could not start it"):
        sessions.provider_session(MATMUL_MODEL, "cuda", 1)
