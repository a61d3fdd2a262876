"""A provider's process that crashes, hangs or grows, with a stand-in session in it."""

from __future__ import annotations

import numpy as np
import pytest

from fog_learning.serving.providers.process import ProviderError, ProviderLimits, ProviderProcess
from support.paths import TESTS
from support.standin_provider import CRASH, HANG, REFUSE


@pytest.fixture(autouse=True)
def path(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setenv("PYTHONPATH", str(TESTS))


def loaded(content: bytes = b"m", **limits):
    graph = ProviderProcess("cuda", ProviderLimits(**limits), "support.standin_provider").new_graph()
    graph.load(content)
    return graph


def run(graph, value: float, awaited=lambda: True):
    return graph.run([], {"x": np.full((1, 2), value, np.float32)}, awaited)


def test_an_error_quotes_no_request_and_a_crash_is_named():
    graph = loaded()
    with pytest.raises(ProviderError, match=r"^RuntimeError$"):
        run(graph, REFUSE)
    with pytest.raises(ProviderError, match="secret 4711"):
        graph.process.new_graph().load(b"refuse")
    assert run(graph, 3)[0].tolist() == [[6, 6]]
    for value in (CRASH, 3):
        with pytest.raises(ProviderError, match="its process ended: Segmentation fault"):
            run(graph, value)
    assert graph.process.new_graph() is None


def test_nobody_waits_for_a_run_that_hangs_and_its_process_is_ended():
    graph = loaded(run_s=0.2)
    assert run(graph, HANG, lambda: False) is None
    graph.process._ended.wait()
    assert graph.process.exit_reason == "it did not answer within 0.2 s"


@pytest.mark.slow
@pytest.mark.parametrize(
    ("content", "limits", "message"),
    [
        (b"crash", {}, "Segmentation fault"),
        (b"hang", {"load_s": 0.1}, "did not answer within 0.1 s"),
        (b"hang", {"memory_bytes": 1}, "memory_mb"),
    ],
)
def test_a_failed_load_reports_its_reason(content: bytes, limits: dict, message: str):
    with pytest.raises(ProviderError, match=message):
        loaded(content, **limits)


@pytest.mark.slow
def test_the_process_ends_with_its_last_graph():
    process = loaded().process
    process._ended.wait()
    assert process.exit_reason == "it has no graph left"
