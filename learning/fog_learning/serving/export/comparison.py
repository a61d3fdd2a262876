"""Checks that a model converted to ONNX gives the same outputs as the original, before it is served.

The original is the module (torch or scikit-learn) of a Learner. Each test case holds inputs and the module's outputs
for them, by tensor name, with one row for each example.
"""

from __future__ import annotations

from collections.abc import Mapping
from copy import deepcopy
from functools import cached_property
from typing import Any, Final

import numpy as np
from onnx import ModelProto, NodeProto, ValueInfoProto, helper

from fog_common.disclosure import Problem
from fog_common.errors import ConfigError
from fog_learning.core.arrays import Array
from fog_learning.serving.export.graph import names_read
from fog_learning.serving.export.probe import TOLERANCE, ProbeSession, largest_difference
from fog_learning.serving.inference.onnx_sessions import runtime_session

TIE_TOLERANCE: Final = 1e-5
"""Scores that differ by less than this fraction of the largest may be ranked either way after rounding."""
_THRESHOLD_OPS: Final = ("Greater", "GreaterOrEqual", "Less", "LessOrEqual")


def check_against_module(
    proto: ModelProto, session: ProbeSession, test_cases: Mapping[str, Mapping[str, Array]]
) -> None:
    """Raise ConfigError unless the model gives the expected outputs in each test case.

    The tolerance is relative for outputs above 1, since a Learner's outputs may be in any unit. An output may differ
    where it results from a tie between scores, and its length may differ if a score lies on a threshold.
    """
    tie_detector = _TieDetector(proto)
    for title, test_case in test_cases.items():
        feed = {name: np.asarray(test_case[name], dtype) for name, dtype in session.dtypes.items()}
        for spec, actual in zip(session.outputs, _run_test_case(session, feed, title), strict=True):
            expected = test_case[spec.name]
            # A squeeze() in the module's `forward` also drops the batch axis if there is only one row.
            if actual.squeeze().shape == expected.squeeze().shape:
                expected = expected.reshape(actual.shape)
            difference = _describe_difference(actual, expected)
            if difference is not None and actual.shape == expected.shape:
                tied = tie_detector.tied_rows(spec.name, feed)
                # An output without an axis of rows is compared in full, or not at all if any row has a tie.
                # As an index, True selects the whole array and False nothing.
                untied = ~tied if actual.shape[:1] == tied.shape else not tied.any()
                difference = _describe_difference(actual[untied], expected[untied])
            elif difference is not None and tie_detector.is_on_threshold(spec.name, feed):
                continue
            if difference is not None:
                prefix = f"{spec.name!r} of the export differs from that of the Learner's module"
                remedy = (
                    "does its code depend on the sizes or values of its inputs outside tensor operations, "
                    "or need more than float32?"
                )
                text = f"{prefix} {difference} in {title}; {remedy}"
                raise ConfigError(Problem(text, f"{prefix}; {remedy}", text))


def _run_test_case(session: ProbeSession, feed: Mapping[str, Array], title: str) -> list[Array]:
    try:
        return session.run(feed)
    except ConfigError as error:
        prefix = f"the export fails on {title}, which the module takes"
        cause = str(error).rpartition("Status Message: ")[2].strip()
        if len(cause) > 200:
            last_words = cause[-200:].partition(" ")[2]
            cause = f"… {last_words}"
        remedy = (
            "the first axis must count the rows, in each input and inside the module; "
            "build recurrent layers with batch_first=True"
        )
        raise ConfigError(Problem(f"{prefix} ({cause}); {remedy}", f"{prefix}; {remedy}")) from None


def _describe_difference(actual: Array, expected: Array) -> str | None:
    if actual.shape != expected.shape:
        return f"in its shape ({list(actual.shape)}, not {list(expected.shape)})"
    if actual.dtype.kind != "f":
        return None if np.array_equal(actual, expected.astype(actual.dtype)) else "in its values"
    magnitude = float(np.abs(expected[np.isfinite(expected)], dtype=np.float64).max(initial=1))
    allowed = TOLERANCE * magnitude
    difference = largest_difference(actual, expected)
    return f"by {difference:.2g} (allowed is {allowed:.2g})" if difference > allowed else None


class _TieDetector:
    """Finds tied scores and scores on a threshold, where rounding may legitimately change an output."""

    def __init__(self, proto: ModelProto) -> None:
        self._proto = proto
        self._ranking_nodes = [
            node
            for node in proto.graph.node
            if node.op_type in ("TopK", "ArgMax", "ArgMin") or node.op_type.endswith("Classifier")
        ]
        self._threshold_nodes = [node for node in proto.graph.node if node.op_type in _THRESHOLD_OPS]

    def tied_rows(self, output: str, feed: Mapping[str, Array]) -> Array:
        """Return for each input row whether this output depends on a tie."""
        tied = np.zeros(len(next(iter(feed.values()))), bool)
        for node in self._ranking_nodes:
            if output in self._downstream_tensors(_choice_tensor(node)):
                scores, chosen = self._session.run([_scores_tensor(node), _choice_tensor(node)], feed)
                ties = _has_tie(node, scores, chosen)
                if ties.shape[:1] == tied.shape:
                    tied |= ties.reshape(len(tied), -1).any(1)
                else:
                    tied |= ties.any()
        return tied

    def is_on_threshold(self, output: str, feed: Mapping[str, Array]) -> bool:
        """Whether this output depends on a comparison of two nearly equal floats."""
        pairs = (
            self._session.run(list(node.input), feed)
            for node in self._threshold_nodes
            if output in self._downstream_tensors(node.output[0])
        )
        return any(
            left.dtype.kind == "f" and np.isclose(left, right, rtol=TIE_TOLERANCE, atol=0).any()
            for left, right in pairs
        )

    def _downstream_tensors(self, tensor: str) -> set[str]:
        """Return this tensor and all that depend on it."""
        names = {tensor}
        for node in self._proto.graph.node:
            if names & names_read(node):
                names.update(node.output)
        return names

    @cached_property
    def _session(self) -> Any:
        """A session of the model that also outputs the tensors that are ranked or compared."""
        proto = deepcopy(self._proto)
        intermediates = {name for node in self._ranking_nodes for name in (_scores_tensor(node), _choice_tensor(node))}
        intermediates |= {name for node in self._threshold_nodes for name in node.input}
        intermediates -= {info.name for info in proto.graph.output}
        proto.graph.output.extend(ValueInfoProto(name=name) for name in sorted(intermediates))
        return runtime_session(proto.SerializeToString())


def _scores_tensor(node: NodeProto) -> str:
    return str(node.output[1] if node.op_type.endswith("Classifier") else node.input[0])


def _choice_tensor(node: NodeProto) -> str:
    return str(node.output[1] if node.op_type == "TopK" else node.output[0])


def _has_tie(node: NodeProto, scores: Array, chosen: Array) -> Array:
    """Return whether each adjacent pair among the chosen scores and the runner-up is tied."""
    attributes = {attribute.name: helper.get_attribute_value(attribute) for attribute in node.attribute}
    axis = attributes.get("axis", 0 if node.op_type.startswith("Arg") else -1)
    ranked = np.sort(scores.astype(np.float64), axis)
    if node.op_type != "ArgMin" and attributes.get("largest", 1):
        ranked = np.flip(ranked, axis)
    count = chosen.shape[axis] if node.op_type == "TopK" else 1
    best = ranked.take(range(min(count + 1, ranked.shape[axis])), axis)
    magnitude = np.abs(np.where(np.isfinite(best), best, 0)).max(axis, keepdims=True, initial=0)
    with np.errstate(invalid="ignore"):  # two infinite scores differ by NaN, which `~(… > …)` counts as a tie
        ties: Array = ~(np.abs(np.diff(best, axis=axis)) > TIE_TOLERANCE * magnitude)
    return ties
