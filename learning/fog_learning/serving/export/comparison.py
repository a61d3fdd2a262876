"""The comparison of a Learner's export with the answers of its module."""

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
from fog_learning.serving.export.graph import all_nodes
from fog_learning.serving.export.trial_run import TOLERANCE, TrialSession, largest_difference
from fog_learning.serving.inference.onnx_sessions import runtime_session

TIE: Final = 1e-5
"""Scores that differ by less than this share of the largest may be ranked either way after rounding."""
_THRESHOLDS: Final = ("Greater", "GreaterOrEqual", "Less", "LessOrEqual")


def compare(proto: ModelProto, session: TrialSession, trials: Mapping[str, Mapping[str, Array]]) -> None:
    """Raise ConfigError unless the model gives the expected outputs in each trial.

    The tolerance is relative for outputs above 1, since a Learner's outputs may be in any unit. An output may differ where it follows
    from a choice among equal scores, and in its length if a score lies on a threshold.
    """
    ties = _Ties(proto)
    for title, trial in trials.items():
        feed = {name: np.asarray(trial[name], dtype) for name, dtype in session.dtypes.items()}
        for spec, made in zip(session.outputs, _outputs(session, feed, title), strict=True):
            expected = trial[spec.name]
            if made.squeeze().shape == expected.squeeze().shape:  # squeeze() in forward also drops the axis of a single row
                expected = expected.reshape(made.shape)
            difference = _difference(made, expected)
            if difference is not None and made.shape == expected.shape:
                tied = ties.rows(spec.name, feed)
                decided = ~tied if made.shape[:1] == tied.shape else not tied.any()
                difference = _difference(made[decided], expected[decided])
            elif difference is not None and ties.is_on_threshold(spec.name, feed):
                continue
            if difference is not None:
                start = f"{spec.name!r} of the export differs from that of the Learner's module"
                remedy = "does its code depend on the sizes or values of its inputs outside tensor operations, or need more than float32?"
                text = f"{start} {difference} in {title}; {remedy}"
                raise ConfigError(Problem(text, f"{start}; {remedy}", text))


def _outputs(session: TrialSession, feed: Mapping[str, Array], title: str) -> list[Array]:
    try:
        return session.run(feed)
    except ConfigError as error:
        start, cause = f"the export fails on {title}, which the module takes", str(error).rpartition("Status Message: ")[2].strip()
        cause = cause if len(cause) <= 200 else f"… {cause[-200:].partition(' ')[2]}"
        remedy = "the first axis must count the rows, in each input and inside the module; build recurrent layers with batch_first=True"
        raise ConfigError(Problem(f"{start} ({cause}); {remedy}", f"{start}; {remedy}")) from None


def _difference(made: Array, expected: Array) -> str | None:
    if made.shape != expected.shape:
        return f"in its shape ({list(made.shape)}, not {list(expected.shape)})"
    if made.dtype.kind != "f":
        return None if np.array_equal(made, expected.astype(made.dtype)) else "in its values"
    allowed = TOLERANCE * float(np.abs(expected[np.isfinite(expected)], dtype=np.float64).max(initial=1))
    difference = largest_difference(made, expected)
    return f"by {difference:.2g} (allowed is {allowed:.2g})" if difference > allowed else None


class _Ties:
    """Finds the rows in which an operator that ranks scores has met equal ones."""

    def __init__(self, proto: ModelProto) -> None:
        self._proto = proto
        self._rankers = [node for node in proto.graph.node if node.op_type in ("TopK", "ArgMax", "ArgMin") or node.op_type.endswith("Classifier")]
        self._thresholds = [node for node in proto.graph.node if node.op_type in _THRESHOLDS]

    def rows(self, output: str, feed: Mapping[str, Array]) -> Array:
        """For each row of the inputs, whether the output follows from a tie."""
        tied = np.zeros(len(next(iter(feed.values()))), bool)
        for node in self._rankers:
            if output in self._following(_choice(node)):
                scores, chosen = self._session.run([_scores(node), _choice(node)], feed)
                ties = _has_tie(node, scores, chosen)
                tied |= ties.reshape(len(tied), -1).any(1) if ties.shape[:1] == tied.shape else ties.any()
        return tied

    def is_on_threshold(self, output: str, feed: Mapping[str, Array]) -> bool:
        """Whether the output follows from a comparison of two floats that are equal."""
        pairs = (self._session.run(list(node.input), feed) for node in self._thresholds if output in self._following(node.output[0]))
        return any(left.dtype.kind == "f" and np.isclose(left, right, rtol=TIE, atol=0).any() for left, right in pairs)

    def _following(self, tensor: str) -> set[str]:
        """The tensors that depend on this one."""
        names = {tensor}
        for node in self._proto.graph.node:
            if any(name in names for inner in all_nodes([node]) for name in inner.input):
                names.update(node.output)
        return names

    @cached_property
    def _session(self) -> Any:
        proto = deepcopy(self._proto)
        inner = {name for node in self._rankers for name in (_scores(node), _choice(node))}
        inner |= {name for node in self._thresholds for name in node.input}
        inner -= {info.name for info in proto.graph.output}
        proto.graph.output.extend(ValueInfoProto(name=name) for name in sorted(inner))
        return runtime_session(proto.SerializeToString())


def _scores(node: NodeProto) -> str:
    return str(node.output[1] if node.op_type.endswith("Classifier") else node.input[0])


def _choice(node: NodeProto) -> str:
    return str(node.output[1] if node.op_type == "TopK" else node.output[0])


def _has_tie(node: NodeProto, scores: Array, chosen: Array) -> Array:
    """For each pair of neighbours among the chosen scores and the next one, whether they are equal."""
    attributes = {each.name: helper.get_attribute_value(each) for each in node.attribute}
    axis = attributes.get("axis", 0 if node.op_type.startswith("Arg") else -1)
    ranked = np.sort(scores.astype(np.float64), axis)
    if node.op_type != "ArgMin" and attributes.get("largest", 1):
        ranked = np.flip(ranked, axis)
    count = chosen.shape[axis] if node.op_type == "TopK" else 1
    best = ranked.take(range(min(count + 1, ranked.shape[axis])), axis)
    size = np.abs(np.where(np.isfinite(best), best, 0)).max(axis, keepdims=True, initial=0)
    with np.errstate(invalid="ignore"):  # between two infinite scores
        ties: Array = ~(np.abs(np.diff(best, axis=axis)) > TIE * size)
    return ties
