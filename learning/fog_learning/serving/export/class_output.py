"""Finds which output of an ONNX model has the class scores, when the file's metadata lists class names.

This is needed before a model with several outputs is served, so that answers can name a class. Ambiguity is an error.
In its message, "push" means uploading the file to the model registry.
"""

from __future__ import annotations

from collections.abc import Sequence
from typing import Any

from fog_common.wire.serving.deployment import TensorSpec
from fog_common.wire.text import printable


def find_class_output(
    classes: Any, outputs: Sequence[TensorSpec], first_has_scores: bool = False
) -> tuple[TensorSpec, Any]:
    """Return the output with the class scores, and the class names, which are not validated yet.

    Args:
        classes: The value in the metadata, either the names or `{OUTPUT: names}`.
        outputs: The model's outputs. A plain list of names is taken to describe the first output. That is ambiguous if
            another output has as many columns as there are names.
        first_has_scores: Whether the graph shows that the first output has the scores.

    Raises:
        ValueError: The output is unknown or ambiguous.
    """
    by_name = {spec.name: spec for spec in outputs}
    if isinstance(classes, dict) and any(isinstance(names, list | tuple | dict) for names in classes.values()):
        (output, names), *others = classes.items()
        if others:
            raise ValueError("it names several outputs, and only one can have the classes")
        if output not in by_name:
            raise ValueError(
                f"the model has no output {printable(str(output), 60)!r}, only {_format_output_names(outputs)}"
            )
        return by_name[output], names
    class_count = len(classes) if isinstance(classes, list | tuple | dict) else None
    matching = [spec for spec in outputs if spec.shape[-1:] == (class_count,)]
    if matching and matching != [outputs[0]] and not first_has_scores:
        raise ValueError(
            f"it does not say which output has the classes, and fits {_format_output_names(matching)}; "
            'write {"OUTPUT": names}, or push with --classes'
        )
    return outputs[0], classes


def move_to_front(first: TensorSpec, outputs: Sequence[TensorSpec]) -> tuple[TensorSpec, ...]:
    return (first, *(spec for spec in outputs if spec.name != first.name))


def _format_output_names(outputs: Sequence[TensorSpec]) -> str:
    return printable(", ".join(repr(spec.name) for spec in outputs), 120)
