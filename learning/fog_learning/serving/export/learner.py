"""Exports the model that a Learner has trained as one ONNX file, for serving.

The Learner's process converts its module (a torch module, a scikit-learn estimator or an ONNX model) and records test
cases. This process, which does not import torch, checks the file against them and adds its metadata.

It also matches the class names of a Learner to an output of its ONNX export.

A served model can then answer with a class name. An ambiguous match is an error, and names that cannot be used produce
a note for the user.

The names may come from private data. An error's text is therefore marked `public`, or is a `Problem`.
"""

from __future__ import annotations

import json
import tempfile
from collections.abc import Callable, Iterator, Mapping, Sequence
from contextlib import closing, contextmanager
from functools import partial
from pathlib import Path
from typing import Any, Final

import msgspec
import numpy as np
from msgspec import UNSET, Struct, field
from msgspec.structs import replace
from onnx import ModelProto, TensorProto

from fog_common.disclosure import Problem, problem_of, public, wrap_problem
from fog_common.errors import ConfigError, OpError
from fog_common.wire.serving.deployment import Precision, TensorSpec
from fog_learning.core.arrays import Array, Arrays
from fog_learning.core.model_card import check_base_digest
from fog_learning.serving.export.backend import ExportBackend
from fog_learning.serving.export.comparison import check_against_module
from fog_learning.serving.export.declarations import apply_declarations, set_metadata
from fog_learning.serving.export.detector_file import declare_detector
from fog_learning.serving.export.files import ExportFiles
from fog_learning.serving.export.graph import OPSET, BlockModel, axes_of, model_bytes, strip_source_info
from fog_learning.serving.export.learner_file import check_learner_file
from fog_learning.serving.export.precision import with_float16
from fog_learning.serving.export.probe import COMPARISON_BATCH_SIZES, ProbeSession
from fog_learning.serving.export.pushed import remove_zip_maps
from fog_learning.serving.export.scale_check import batch_notes, check_scale
from fog_learning.serving.export.writing import NO_MODULE_MESSAGE, REAL_ROWS_PREFIX
from fog_learning.training.process.parent import LearnerProcess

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


FLOWER_REMEDY: Final = 'name the model in learner.arguments: {module: "pkg.task:Net", example_input: [1, 3, 32, 32]}'

WriteModel = Callable[..., tuple[Mapping[str, Array], Any]]
"""Writes the ONNX file, and returns the test cases' arrays (keyed `TITLE/TENSOR`) and the fields of an ExportReport.

It is `writing.write` with the Learner and the weights already bound.
"""


class ExportReport(Struct, frozen=True):
    """What the Learner's process reports beside the file."""

    library: str
    """The kind of the module: "torch", "sklearn" or "onnx"."""
    test_case_titles: list[str] = field(name="trials")
    string_arrays: dict[str, Any] = field(name="texts")
    """The test cases' string arrays, as lists."""
    flops: float
    """The FLOPs of one row."""
    notes: list[str]
    """Notes for the user on parts of the model that are not served."""
    classes: dict[str, list[str]]
    """The class names by output. The key is an empty string if the Learner names no output."""
    features: list[str]
    """The names of the first input's columns."""
    image: Any = None
    """How to preprocess an image file for the model, if the Learner declares that. It is not validated yet."""
    sound: Any = None
    """The same for a sound file."""
    boxes: Any = None
    """How to read the outputs, if the Learner declares a detector."""


def export_learner(backend: ExportBackend, source: bytes) -> ExportFiles:
    """Export the module of a Learner in float32 or float16.

    `source` is the file of the trained weights. `backend` gives the model's entry in the registry, whose `card` records
    how it was trained.

    Raises:
        ConfigError: The Learner has no module, its frozen pretrained weights (its `base`) are not those of the
            training, its code fails, or the file disagrees with the module or cannot be served.
    """
    command = f"fogctl model export {backend.version} --project FOLDER"
    with closing(backend.learner_process()) as process:
        try:
            _, description = process.call_function("fog_learning.training.learner:describe", {})
            if not description["has_module"]:
                raise ConfigError(no_module_problem(flower="flower" in (backend.card.learner or ())))
            check_base_digest("the version", backend.card, description["base"])
            return write_and_check_export(partial(write_in_process, process, Arrays.decode(source)), backend.precision)
        except (ConfigError, OpError) as error:
            remedy = f". With mended code, `{command}` exports it without training again"
            raise ConfigError(wrap_problem("", problem_of(error), remedy)) from None


def no_module_problem(flower: bool) -> Problem:
    """Return the error of a Learner that has nothing to export."""
    if flower:
        return public(f"the Flower app has no model to export; {FLOWER_REMEDY}")
    return public(f"{NO_MODULE_MESSAGE}; add it, and example_input()")


def write_in_process(
    process: LearnerProcess, weights: dict[str, Array], **arguments: Any
) -> tuple[Mapping[str, Array], Any]:
    """Call `writing.write` in a Learner's process. Raises OpError."""
    try:
        return process.call_function("fog_learning.serving.export.writing:write", weights, **arguments)
    except OpError as error:  # the message names our function `write`, which would mean nothing to the user
        problem = problem_of(error)
        forms = (problem, problem.public, problem.unsealed)
        reworded = (form.removeprefix("write: ").replace("write raised", "the export raised", 1) for form in forms)
        raise OpError(Problem(*reworded)) from None


def write_and_check_export(
    write: WriteModel, precision: Precision = "float32", sizes: Sequence[int] = COMPARISON_BATCH_SIZES
) -> ExportFiles:
    """Have the Learner write its module as ONNX, then check the file and add its metadata.

    `sizes` are the batch sizes on which file and module are compared. The export's notes say what is not served. Raises
    the same errors as `export_learner`.
    """
    with tempfile.TemporaryDirectory() as folder:
        file = Path(folder, "model.onnx")
        arrays, raw_report = write(file=str(file), opset=OPSET, sizes=sizes)
        proto = ModelProto.FromString(file.read_bytes())
        report = msgspec.convert(raw_report, ExportReport)
    if report.library == "torch":
        strip_source_info(proto)
    remove_zip_maps(proto)  # ONNX's ZipMap outputs a dict of scores for each row, which becomes a matrix here
    _fix_class_axis(proto, report, arrays)
    session = _open_session(proto)
    check_against_module(proto, session, _unpack_test_cases(report, arrays))
    example = arrays.get(f"{REAL_ROWS_PREFIX}example")
    notes: list[str] = []
    if report.boxes is not None:
        with _mark_errors_public():
            declare_detector(proto, report.boxes, report.image, next(iter(report.classes.values()), None))
    else:
        classes, notes = assign_classes_to_output(report.classes, session.outputs)
        notes += _write_feature_names(proto, report.features, session.inputs[0])
        apply_declarations(proto, classes=classes, image=report.image, sound=report.sound, example=example)
    if precision == "float16":
        proto = with_float16(BlockModel(proto, {})).proto  # {}: the model has no points at which it can be split
    with _mark_errors_public():
        files = check_learner_file(model_bytes(proto))
    # If the Learner declares an image or sound input, the declared range of values is compared with real inputs. A
    # mismatch is an error for its example input, but only a note for a training batch.
    declared_media_input = files.export.signature.declared_input
    if declared_media_input is not None and report.boxes is not None and example is not None:
        check_scale(declared_media_input, example)
    training_batch = arrays.get(f"{REAL_ROWS_PREFIX}batch")
    if declared_media_input is not None and training_batch is not None:
        notes += batch_notes(declared_media_input, training_batch)
    notes = [*report.notes, *notes, *(files.export.notes or ())]
    shortened_notes = tuple(note[:500] for note in notes)
    export = replace(files.export, precision=precision, flops=report.flops, notes=shortened_notes or UNSET)
    return replace(files, export=export)


@contextmanager
def _mark_errors_public(remedy: str = "") -> Iterator[None]:
    """Mark a ConfigError as safe to leave the node, because it comes from the graph and synthetic inputs only."""
    try:
        yield
    except ConfigError as error:
        raise ConfigError(public(f"{error}{remedy}")) from None


def _open_session(proto: ModelProto) -> ProbeSession:
    has_float64 = any(tensor.data_type == TensorProto.DOUBLE and tensor.dims for tensor in proto.graph.initializer)
    float64_remedy = "; it lacks many operators in float64, so convert module and example with .float()"
    with _mark_errors_public(float64_remedy if has_float64 else ""):
        return ProbeSession(proto.SerializeToString())


def _fix_class_axis(proto: ModelProto, report: ExportReport, arrays: Mapping[str, Array]) -> None:
    """Give an output a constant width if that equals the number of classes at every sequence length.

    Torch exports that axis with variable length after `view(rows, length, -1)`.
    """
    class_counts = {len(names) for names in report.classes.values()}
    if "shorter sequences" not in report.test_case_titles or len(class_counts) != 1:
        return
    (class_count,) = class_counts
    for info in proto.graph.output:
        dims = axes_of(info)
        row_shapes = {arrays.get(f"{title}/{info.name}", np.empty(0)).shape[1:] for title in report.test_case_titles}
        if len(dims) == 2 and row_shapes == {(class_count,)}:
            dims[1].dim_value = class_count


def _unpack_test_cases(report: ExportReport, arrays: Mapping[str, Array]) -> dict[str, dict[str, Array]]:
    values = {**arrays, **{key: np.array(strings, object) for key, strings in report.string_arrays.items()}}
    return {
        title: {key.partition("/")[2]: array for key, array in values.items() if key.startswith(f"{title}/")}
        for title in report.test_case_titles
    }


def _write_feature_names(proto: ModelProto, features: list[str], first_input: TensorSpec) -> list[str]:
    """Write the names of the first input's columns; return a note if they do not fit."""
    if not features or features == [info.name for info in proto.graph.input]:
        return []
    if first_input.shape[1:] != (len(features),):
        note = (
            f"`features` is not used: that needs an input of shape [rows, {len(features)}], "
            f"but {first_input.name!r} is {list(first_input.shape)}"
        )
        return [note]
    set_metadata(proto, "features", msgspec.json.encode(features).decode())
    return []
