"""A node checks the graph of a frozen base without the package onnx."""

import numpy as np
import pytest
from onnx import external_data_helper, helper, numpy_helper

from fog_common.errors import ConfigError
from fog_learning.models.pretrained.graph_screening import screen_graph


def model(*nodes, weights=(), functions=()):
    graph = helper.make_graph(nodes, "base", [], [], weights)
    return helper.make_model(graph, functions=functions).SerializeToString()


def tensor(location=""):
    proto = numpy_helper.from_array(np.ones(100, np.float32), "w")
    if location:
        external_data_helper.set_external_data(proto, location)
    return proto


PLAIN = model(helper.make_node("LeakyRelu", ["w"], ["y"], domain="", alpha=0.1), weights=[tensor()])


def test_standard_operators_with_their_weights_pass():
    screen_graph(PLAIN)


@pytest.mark.parametrize(
    ("content", "reason"),
    [
        (model(weights=[tensor("weights")]), "weights in other files"),
        (model(helper.make_node("Constant", [], ["y"], value=tensor("weights"))), "weights in other files"),
        (model(helper.make_node("Gelu", ["x"], ["y"], domain="com.microsoft")), "custom operators"),
        (model(helper.make_node("Loop", [], ["y"], body=helper.make_graph([], "body", [], []))), "loops"),
        (model(functions=[helper.make_function("", "f", [], [], [], [])]), "functions"),
    ],
    ids=["initializer", "constant", "operator", "loop", "function"],
)
def test_anything_else_is_refused_also_in_an_appended_message(content, reason):
    for whole in (content, PLAIN + content):
        with pytest.raises(ConfigError, match=reason):
            screen_graph(whole)


@pytest.mark.parametrize("content", [PLAIN[:200], b"\x08", b"\xff" * 20, b"\x3b"], ids=range(4))
def test_a_damaged_graph_is_refused(content):
    with pytest.raises(ConfigError, match="not valid ONNX"):
        screen_graph(content)
