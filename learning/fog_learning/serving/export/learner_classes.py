"""Matches the class names of a Learner to an output of its ONNX export.

A served model can then answer with a class name. An ambiguous match is an error, and names that cannot be used produce
a note for the user.

The names may come from private data. An error's text is therefore marked `public`, or is a `Problem`.
"""

from __future__ import annotations

import json
from collections.abc import Mapping, Sequence
from typing import Final

from fog_common.disclosure import Problem, public
from fog_common.errors import ConfigError
from fog_common.wire.serving.deployment import TensorSpec

MAX_SHOWN_NAMES: Final = 6


def assign_classes_to_output(
    classes: Mapping[str, list[str]], outputs: Sequence[TensorSpec]
) -> tuple[dict[str, list[str]], list[str]]:
    """Find the output with a score for each class.

    Args:
        classes: The names by output. The key is an empty string if the Learner names no output.

    Returns:
        The names keyed by that output, and a list of notes. If the names are not used, the dict is empty and the notes
            say why.

    Raises:
        ConfigError: Several outputs fit, or the named one does not.
    """
    if not classes:
        return {}, []
    if len(classes) > 1:
        raise ConfigError(public("`classes` names several outputs, but an answer has one class; keep one of them"))
    ((output_name, names),) = classes.items()
    candidates = [spec for spec in outputs if output_name in ("", spec.name)]
    if not candidates:
        raise ConfigError(
            public(
                "`classes` names an output that the module lacks; "
                f"it has only {_format_names([spec.name for spec in outputs])}"
            )
        )
    # An output of the right shape that is named "logits" wins, even if others fit too.
    if any(spec.name == "logits" and spec.shape[1:] == (len(names),) for spec in candidates):
        return {"logits": names}, []
    label_output = next((spec for spec in candidates if _is_label_output(spec, bool(output_name))), None)
    if label_output:
        note = (
            f"`classes` is not used: {label_output.name!r} has the numbers of classes, "
            "and answers give them as they are"
        )
        return {}, [note]
    matching = [spec for spec in candidates if spec.shape[1:] == (len(names),) and spec.datatype != "BYTES"]
    if len(matching) > 1:
        raise ConfigError(_ambiguous_output_problem([spec.name for spec in matching], names))
    if matching:
        return {matching[0].name: names}, []
    shapes = ", ".join(f"{spec.name!r} is {list(spec.shape)}" for spec in candidates[:MAX_SHOWN_NAMES])
    if output_name and len(candidates[0].shape) == 2 and candidates[0].shape[1] > 1:
        text = f"`classes` has {len(names)} names, but {shapes}; give a name for each column"
        raise ConfigError(Problem(text, "`classes` needs a name for each column of its output", text))
    note = (
        "`classes` is not used, so answers have no class: "
        f"that needs an output of shape [rows, {len(names)}], but {shapes}"
    )
    squeezed_row_shapes = ([size for size in spec.shape[1:] if size != 1] for spec in candidates)
    if [len(names)] in squeezed_row_shapes:
        note += "; return scores.flatten(1) in evaluation mode"
    return {}, [note]


def _is_label_output(spec: TensorSpec, is_named: bool) -> bool:
    """Whether this output holds class indices instead of scores, like an object detector's `labels`.

    Such a model has no scores per class, although its `scores` could have one column per class by chance. `is_named`
    says that the Learner has named this output.
    """
    return "INT" in spec.datatype and (is_named or (spec.name.endswith("labels") and len(spec.shape) > 1))


def _ambiguous_output_problem(outputs: list[str], names: list[str]) -> Problem:
    def text(value: str) -> str:
        lines = " or ".join(f'classes={{"{output}": {value}}}' for output in outputs[:3])
        return f"`classes` fits the outputs {_format_names(outputs)}; say which has the classes: {lines}"

    full_text = text(json.dumps(names, ensure_ascii=False) if len(names) <= MAX_SHOWN_NAMES else "NAMES")
    return Problem(full_text, text("NAMES"), full_text)  # the names may come from the data


def _format_names(names: Sequence[str]) -> str:
    return ", ".join(map(repr, names[:MAX_SHOWN_NAMES])) + (", …" if len(names) > MAX_SHOWN_NAMES else "")
