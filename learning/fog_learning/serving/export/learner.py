"""The result of a Learner as one ONNX file. The Learner's process writes its module; this one compares the file with it, and imports no torch."""

from __future__ import annotations

import tempfile
from collections.abc import Callable, Iterator, Mapping, Sequence
from contextlib import closing, contextmanager
from functools import partial
from pathlib import Path
from typing import Any, Final

import msgspec
import numpy as np
from msgspec import UNSET, Struct
from msgspec.structs import replace
from onnx import ModelProto, TensorProto, helper

from fog_common.disclosure import Problem, framed, problem_of, public
from fog_common.errors import ConfigError, OpError
from fog_common.wire.serving.deployment import Precision, TensorSpec
from fog_learning.core.arrays import Array, Arrays
from fog_learning.core.model_card import check_base
from fog_learning.serving.export.backend import ExportBackend
from fog_learning.serving.export.comparison import compare
from fog_learning.serving.export.declarations import declare
from fog_learning.serving.export.files import ExportFiles
from fog_learning.serving.export.graph import OPSET, BlockModel, anonymous
from fog_learning.serving.export.learner_classes import scored_classes
from fog_learning.serving.export.learner_file import described_files
from fog_learning.serving.export.precision import with_float16
from fog_learning.serving.export.pushed import unzip_maps
from fog_learning.serving.export.scale_check import batch_notes
from fog_learning.serving.export.trial_run import TRIAL_ROWS, TrialSession
from fog_learning.serving.export.writing import NO_MODULE, REAL_ROWS
from fog_learning.training.process.parent import LearnerProcess

FLOWER_REMEDY: Final = 'name the model in learner.arguments: {module: "pkg.task:Net", example_input: [1, 3, 32, 32]}'

Write = Callable[..., tuple[Mapping[str, Array], Any]]
"""`writing.write`, with its Learner and weights."""


class Facts(Struct, frozen=True):
    """What the Learner's process reports beside the file."""

    library: str
    trials: list[str]
    """Their titles."""
    texts: dict[str, Any]
    """The arrays of words among the trials, as lists."""
    flops: float
    """Of one row."""
    notes: list[str]
    classes: dict[str, list[str]]
    """By output, which is '' if the Learner names none."""
    features: list[str]
    image: Any = None
    sound: Any = None


def learner_files(backend: ExportBackend, source: bytes) -> ExportFiles:
    """Export the module of a Learner with the weights of its result, in float32 or float16.

    Raises:
        ConfigError: It has no module or another frozen base, its code fails, or the file differs from the module or cannot be served.
    """
    command = f"fogctl model export {backend.version} --project FOLDER"
    with closing(backend.learner_process()) as process:
        try:
            _, facts = process.call_function("fog_learning.training.learner:describe", {})
            if not facts["has_module"]:
                raise ConfigError(no_module(flower="flower" in (backend.card.learner or ())))
            check_base("the version", backend.card, facts["base"])
            return exported_files(partial(written_by, process, Arrays.decode(source)), backend.precision)
        except (ConfigError, OpError) as error:
            raise ConfigError(framed("", problem_of(error), f". With mended code, `{command}` exports it without training again")) from None


def no_module(flower: bool) -> Problem:
    """Return the error of a Learner that has nothing to export."""
    return public(f"the Flower app has no model to export; {FLOWER_REMEDY}" if flower else f"{NO_MODULE}; add it, and example_input()")


def written_by(process: LearnerProcess, weights: dict[str, Array], **arguments: Any) -> tuple[Mapping[str, Array], Any]:
    """Call `writing.write` in a Learner's process. Raises OpError."""
    try:
        return process.call_function("fog_learning.serving.export.writing:write", weights, **arguments)
    except OpError as error:  # the process names the function that has failed, which is ours
        problem = problem_of(error)
        forms = (problem, problem.public, problem.unsealed)
        raise OpError(Problem(*(form.removeprefix("write: ").replace("write raised", "the export raised", 1) for form in forms))) from None


def exported_files(write: Write, precision: Precision = "float32", sizes: Sequence[int] = TRIAL_ROWS) -> ExportFiles:
    """Let a Learner write its module, and check and complete the file. Its notes name what is not served.

    sizes: of the batches on which it is compared. Errors as of `learner_files`.
    """
    with tempfile.TemporaryDirectory() as folder:
        file = Path(folder, "model.onnx")
        arrays, reported = write(file=str(file), opset=OPSET, sizes=sizes)
        proto, facts = ModelProto.FromString(file.read_bytes()), msgspec.convert(reported, Facts)
    if facts.library == "torch":
        anonymous(proto)
    unzip_maps(proto)
    _fix_class_axis(proto, facts, arrays)
    session = _session(proto)
    compare(proto, session, _trials(facts, arrays))
    classes, notes = scored_classes(facts.classes, session.outputs)
    notes += _name_features(proto, facts.features, session.inputs[0])
    declared = declare(proto, classes=classes, image=facts.image, sound=facts.sound, example=arrays.get(f"{REAL_ROWS}example"))
    if declared is not None and (batch := arrays.get(f"{REAL_ROWS}batch")) is not None:
        notes += batch_notes(declared, batch)
    if precision == "float16":
        proto = with_float16(BlockModel(proto, {})).proto
    with _about_the_graph():
        files = described_files(proto.SerializeToString(deterministic=True))
    notes = [*facts.notes, *notes, *(files.export.notes or ())]
    return replace(files, export=replace(files.export, precision=precision, flops=facts.flops, notes=tuple(note[:500] for note in notes) or UNSET))


@contextmanager
def _about_the_graph(remedy: str = "") -> Iterator[None]:
    """Declare an error public, because it comes from the graph and from made-up inputs."""
    try:
        yield
    except ConfigError as error:
        raise ConfigError(public(f"{error}{remedy}")) from None


def _session(proto: ModelProto) -> TrialSession:
    has_float64 = any(tensor.data_type == TensorProto.DOUBLE and tensor.dims for tensor in proto.graph.initializer)
    with _about_the_graph("; it lacks many operators in float64, so convert module and example with .float()" if has_float64 else ""):
        return TrialSession(proto.SerializeToString())


def _fix_class_axis(proto: ModelProto, facts: Facts, arrays: Mapping[str, Array]) -> None:
    """Give an output its width, which torch leaves free after `view(rows, length, -1)`, if that is the number of classes at every length."""
    counts = {len(names) for names in facts.classes.values()}
    for info in proto.graph.output if "shorter sequences" in facts.trials else ():
        dims, widths = info.type.tensor_type.shape.dim, {arrays.get(f"{title}/{info.name}", np.empty(0)).shape[1:] for title in facts.trials}
        if len(dims) == 2 and len(counts) == 1 and widths == {(*counts,)}:
            (dims[1].dim_value,) = counts


def _trials(facts: Facts, arrays: Mapping[str, Array]) -> dict[str, dict[str, Array]]:
    values = {**arrays, **{key: np.array(words, object) for key, words in facts.texts.items()}}
    return {title: {key.partition("/")[2]: array for key, array in values.items() if key.startswith(f"{title}/")} for title in facts.trials}


def _name_features(proto: ModelProto, features: list[str], first: TensorSpec) -> list[str]:
    """Write the names of the first input's columns; return a note if they do not fit."""
    if not features or features == [info.name for info in proto.graph.input]:
        return []
    if first.shape[1:] != (len(features),):
        return [f"`features` is not used: that needs an input of shape [rows, {len(features)}], but {first.name!r} is {list(first.shape)}"]
    helper.set_model_props(proto, {each.key: each.value for each in proto.metadata_props} | {"features": msgspec.json.encode(features).decode()})
    return []
