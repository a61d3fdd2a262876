"""A pushed file whose nodes are out of order is sorted, and then screened like any other."""

import numpy as np
import pytest
from onnx import checker, parser

from fog_common.errors import ConfigError
from fog_learning.serving.export.node_order import with_sorted_nodes
from fog_learning.serving.export.probe import ProbeSession
from fog_learning.serving.export.pushed import check_pushed_file


def model_with(nodes):
    return parser.parse_model(
        f'<ir_version: 9, opset_import: ["": 18]> g (float[N, 2] x) => (float[N, 2] y) {{{nodes}}}'
    )


def answer_of(model):
    with pytest.raises(checker.ValidationError, match="sorted"):
        checker.check_model(model)
    served = check_pushed_file(model.SerializeToString()).full_model_bytes
    assert with_sorted_nodes(served) is served
    return ProbeSession(served).run({"x": np.array([[-1, 2]], np.float32)})[0].tolist()


def test_a_file_from_the_float16_converter_of_onnx_runtime_is_served():
    from onnxruntime.transformers.float16 import convert_float_to_float16

    assert answer_of(convert_float_to_float16(model_with("y = Relu(x)"), keep_io_types=True)) == [[0, 2]]


def test_a_branch_is_sorted_and_comes_after_what_it_reads():
    nodes = """
        always = Constant<value = bool {1}>()
        y = If(always) <
            then_branch = a () => (float[N, 2] c) { c = Neg(b) b = Relu(tripled) },
            else_branch = d () => (float[N, 2] e) { e = Neg(x) }
        >
        tripled = Add(doubled, x)
        doubled = Add(x, x)
    """
    assert answer_of(model_with(nodes)) == [[0, -6]]


@pytest.mark.parametrize(
    ("nodes", "words"),
    [
        ("y = Add(x, a) a = Neg(y)", "not valid ONNX"),
        ("y = Expand(x, size) size = ArgMax<keepdims = 0>(x)", "Expand"),
    ],
)
def test_sorting_lets_neither_a_cycle_nor_an_unbounded_cost_through(nodes, words):
    with pytest.raises(ConfigError, match=words):
        check_pushed_file(model_with(nodes).SerializeToString())
