"""Which provider computes a graph, with stand-ins for the sessions."""

from __future__ import annotations

import threading
from types import SimpleNamespace

import numpy as np
import pytest

from fog_common.files.store import stored_file
from fog_common.wire.serving.deployment import Export, ProviderState, Signature, TensorSpec
from fog_learning.serving.providers.child import clean_error_message
from fog_learning.serving.providers.choice import GraphSource, ProviderSelector, candidate_providers
from fog_learning.serving.providers.process import ProviderError
from support.providers import InProcessProvider

SIGNATURE = Signature((TensorSpec("x", "FP32", (-1, 4)),), (TensorSpec("y", "FP32", (-1, 4)),))
REQUEST = {"x": np.full((1, 4), -5, np.float32)}
BAD = {"x": np.full((1, 4), -7, np.float32)}
"""The CPU refuses it."""


def right(feed):
    if feed is BAD:
        raise ProviderError("no such index")
    return [2 * feed["x"]]


def fails(*_):
    raise ProviderError("no driver")


def on_requests(wrong):
    """Passes the comparison, whose inputs are positive."""
    return lambda feed: wrong(feed) if feed["x"].min() < 0 else right(feed)


class Node:
    def __init__(self, named=None, precision="float32", cpu=right, **runs):
        self.processes = {
            name: InProcessProvider(run if run is fails else lambda content, run=run: run) for name, run in runs.items()
        }
        self.providers = ProviderSelector(named, list(runs), self.processes.__getitem__)
        self.source = GraphSource(lambda: b"m", Export(precision, stored_file(b"m"), SIGNATURE), 8, {})
        self.cpu = SimpleNamespace(run=lambda outputs, feed, options=None: cpu(feed))
        self.graph = self.providers.accelerate(self.cpu, self.source)

    def state(self):
        self.providers.state()
        self.providers.wait_until_idle()
        return self.providers.state()

    def answers(self):
        return self.graph.run([], REQUEST)[0].tolist() == [[-10] * 4]


def test_only_local_providers_are_candidates():
    assert candidate_providers(None, ["azure", "openvino", "cuda", "tensorrt"]) == ["tensorrt", "cuda", "openvino"]
    assert candidate_providers(["azure", "openvino", "cuda", "cpu"], ["azure", "cuda"]) == ["openvino", "cuda"]


@pytest.mark.parametrize(("named", "runs"), [(None, {}), (["cpu"], {"cuda": right})])
def test_without_an_accelerator_the_cpu_session_is_used_directly(named, runs):
    node = Node(named, **runs)
    assert node.graph is node.cpu and node.state() == ProviderState(("cpu",))


def test_the_first_working_provider_is_used_and_skipped_ones_give_a_reason():
    node = Node(["tensorrt", "openvino", "cuda"], openvino=fails, cuda=right)
    assert node.state() == ProviderState(
        ("cuda",), "tensorrt: the installed build of ONNX Runtime lacks it; openvino: no driver"
    )
    assert node.answers() and node.processes["cuda"].requests == 1


@pytest.mark.parametrize(
    ("precision", "run", "message"),
    [
        ("float32", lambda feed: [2.00001 * feed["x"]], ""),
        (
            "float32",
            lambda feed: [(2 * feed["x"]).astype("f2").astype("f4")],
            "0.01 % are allowed",
        ),  # as many bits as TF32
        ("float16", lambda feed: [(2 * feed["x"]).astype("f2").astype("f4")], ""),
        ("int8", lambda feed: [2.05 * feed["x"]], ""),
        ("int8", lambda feed: [2.2 * feed["x"]], "differ from the CPU's by 10 %"),
        ("float32", lambda feed: [2 * feed["x"].clip(0, 6)], "differ"),
        ("float32", lambda feed: [2 * feed["x"][:1].repeat(len(feed["x"]), 0)], "differ"),
        ("float32", lambda feed: [feed["x"] * np.float32("nan")], "NaN"),
        ("float32", lambda feed: [2 * feed["x"].astype("f8")], "other types or shapes"),
    ],
)
def test_a_provider_is_used_only_if_its_outputs_match_those_of_the_cpu(precision, run, message):
    node = Node(precision=precision, cuda=run)
    state = node.state()
    assert state.names == (("cpu",) if message else ("cuda",)) and message in state.note


def test_a_provider_that_could_not_be_compared_is_not_used():
    node = Node(cpu=fails, cuda=right)
    assert node.state().names == ("cpu",) and "cannot be compared" in node.state().note


def test_the_cpu_answers_while_a_provider_loads():
    loaded = threading.Event()
    node = Node(tensorrt=lambda feed: loaded.wait() and right(feed))
    assert node.answers() and node.providers.state() == ProviderState(("cpu",), "tensorrt: loading")
    loaded.set()
    assert node.state() == ProviderState(("tensorrt",))


@pytest.mark.parametrize(
    ("wrong", "message"),
    [(fails, "it failed on a request: no driver"), (lambda feed: [feed["x"] * np.inf], "it gave NaN")],
)
def test_if_a_provider_fails_the_request_is_answered_and_the_next_provider_takes_over(wrong, message):
    node = Node(tensorrt=on_requests(wrong), cuda=right)
    assert node.state().names == ("tensorrt",) and node.answers()
    assert node.state().names == ("cuda",) and node.state().note.startswith(f"tensorrt: {message}")


def test_neither_a_bad_request_nor_a_late_answer_disables_the_provider():
    node = Node(cuda=on_requests(lambda feed: right(feed) and None))
    node.state()
    with pytest.raises(ProviderError, match="no such index"):
        node.graph.run([], BAD)
    assert node.answers() and node.state() == ProviderState(("cuda",))


def test_the_end_of_an_idle_process_is_noticed():
    node = Node(tensorrt=right, cuda=right)
    node.state()
    node.processes["tensorrt"].exit_reason = "its process ended"
    assert node.state() == ProviderState(("cuda",), "tensorrt: its process ended")


def test_each_version_has_its_own_state_until_it_is_dropped():
    node = Node(cuda=right)
    providers, other = node.providers, SimpleNamespace(run=lambda outputs, feed: [feed["x"]])
    providers.register_version(node.graph, 1)
    second = providers.register_version(providers.accelerate(other, node.source), 2)
    assert node.state().names == ("cuda", "cpu")
    assert providers.state(1) == ProviderState(("cuda",)) and providers.state(2).names == ("cpu",)
    del second
    assert node.state() == ProviderState(("cuda",))


def test_the_runtimes_message_is_cut_to_its_cause():
    logged = (
        "\x1b[1;31m[E:onnxruntime:Default, "
        "bridge.cc:2310 Create] /src/factory.cc:141 [ERROR] [OpenVINO] Device GPU is not available\n\x1b[m\n"
    )
    assert clean_error_message(logged) == "[OpenVINO] Device GPU is not available"
