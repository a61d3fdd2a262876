"""Exports the model that a Learner has trained as one ONNX file, for serving.

The Learner's process converts its module (a torch module, a scikit-learn estimator or an ONNX model) and records test
cases. This process, which does not import torch, checks the file against them and adds its metadata.
"""

from __future__ import annotations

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
from fog_learning.serving.export.learner_classes import assign_classes_to_output
from fog_learning.serving.export.learner_file import check_learner_file
from fog_learning.serving.export.precision import with_float16
from fog_learning.serving.export.probe import COMPARISON_BATCH_SIZES, ProbeSession
from fog_learning.serving.export.pushed import remove_zip_maps
from fog_learning.serving.export.scale_check import batch_notes, check_scale
from fog_learning.serving.export.writing import NO_MODULE_MESSAGE, REAL_ROWS_PREFIX
from fog_learning.training.process.parent import LearnerProcess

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
