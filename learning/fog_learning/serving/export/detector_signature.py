"""Adds to a model's `Signature` how its outputs become boxes, and how a photo becomes its input.

The user's declarations `boxes` and `image` are in the file's metadata. What they leave out is taken from the defaults of
the file's maker (see `detector_makers.py`), and a note says so. What nothing tells is asked for in a ConfigError.
"""

from __future__ import annotations

import shlex
from collections.abc import Mapping, Sequence
from typing import Any, Final, NamedTuple

import msgspec
import numpy as np
from msgspec import UNSET
from msgspec.structs import replace

from fog_common.config import convert
from fog_common.errors import ConfigError
from fog_common.wire.data.boxes import Activation, ClassNumber, Coordinates, Detector, Form, RowPart, Unit
from fog_common.wire.serving.deployment import LENGTH_SUFFIX, Signature, TensorSpec
from fog_common.wire.text import format_list, printable
from fog_common.wire.types import Ratio, StrictStruct
from fog_learning.core.arrays import Array
from fog_learning.serving.export.declarations import BOXES_KEY, METADATA_PREFIX, parse_json
from fog_learning.serving.export.detector_makers import (
    MASK_INPUT,
    SIZE_INPUT,
    Evidence,
    Keys,
    Maker,
    count_extra_columns,
    form_defaults,
    is_ultralytics,
    photo_input,
    recognise,
    task_without_boxes,
)
from fog_learning.serving.export.literals import parse_literal
from fog_learning.serving.export.probe import ProbeSession
from fog_learning.serving.export.transformers_config import stored_config
from fog_learning.serving.inference.checks import DTYPES
from fog_learning.serving.inference.declared import declared_input
from fog_learning.serving.inference.detections import decode_detections, photo_feed

FORMS_TEXT: Final = "yolo, yolov5, rows, lists or detr"
_PLACEHOLDER_NAMES: Final = ("", "n/a", "__background__", "background", "no object", "no-object")
"""Names that fill a gap in the numbering of the classes."""
_SCALE_KEYS: Final = ("scale", "mean", "std")
_FIT_KEYS: Final = ("fit", "pad_value", "pad_at_end")


class BoxesKeys(StrictStruct):
    """The keys of the declaration `boxes`. Most are fields of `Detector`. A key at None is left to the file."""

    form: Form | None = None
    classes: tuple[str, ...] | None = None
    """The names of a trained detector, none of which stands for a gap."""
    first_class: ClassNumber | None = None
    """The graph's number for the first class name."""
    min_score: Ratio | None = None
    max_overlap: Ratio | None = None
    coordinates: Coordinates | None = None
    unit: Unit | None = None
    activation: Activation | None = None
    transposed: bool | None = None
    row: tuple[RowPart, ...] | None = None
    boxes_output: str | None = None
    scores_output: str | None = None
    classes_output: str | None = None
    count_output: str | None = None
    mask_input: str | None = None
    size_input: str | None = None


class NotADetector(ConfigError):
    """The file is of no known kind, and the user has named no form."""


class DescribedDetector(NamedTuple):
    signature: Signature
    notes: tuple[str, ...]


def boxes_keys(metadata: Mapping[str, str]) -> Keys:
    """Return the keys that the declaration `boxes` sets. Raises ConfigError."""
    keys = parse_json(metadata.get(BOXES_KEY, "{}"))
    if not isinstance(keys, dict):
        raise ConfigError(f'boxes: expected a form ({FORMS_TEXT}), or a dict such as {{"min_score": 0.4}}')
    checked_keys = msgspec.structs.asdict(convert(keys, BoxesKeys, key="boxes"))
    return {key: value for key, value in checked_keys.items() if value is not None}


def sized_photo_input(inputs: Sequence[TensorSpec], metadata: Mapping[str, str]) -> TensorSpec:
    """Return the input for the photos, with the size that they are given. Raises ConfigError."""
    spec = photo_input(inputs)
    if spec is None or len(spec.shape) != 4:
        raise ConfigError(
            f"boxes: a detector needs one input (photos, 3, height, width), but the model takes {_tensors_text(inputs)}"
        )
    declared = _declared_image_keys(metadata)
    keys = {key: declared[key] for key in ("size", "channels", "channels_last") if key in declared}
    if "size" not in keys and spec.shape[1:].count(-1) > 1:
        config = stored_config(metadata)
        keys["size"] = parse_literal(metadata.get("imgsz", "")) or (config and list(config.size or ()))
        if not keys["size"]:
            raise ConfigError(
                f"image.size is missing: input {spec.name!r} takes any size; "
                "give the height and width of training, as in --image size=640,640"
            )
    return declared_input("image", keys | {"scale": [0, 255], "fit": "stretch"}, (spec,))[1]


def describe_detector(session: ProbeSession, signature: Signature, suppresses: bool) -> DescribedDetector:
    """Return the signature with its detector and its image, and notes on what was assumed.

    `suppresses` says whether the graph has the operator NonMaxSuppression.

    Raises:
        NotADetector: The form is neither declared nor recognised.
        ConfigError: A fact is missing, or contradicts the graph.
    """
    metadata = session.metadata
    if task := task_without_boxes(metadata):
        raise ConfigError(
            f"boxes: the model's task is {printable(task, 30)}, which gives no upright boxes; leave it out"
        )
    declared = boxes_keys(metadata)
    photos = sized_photo_input(signature.inputs, metadata)
    further_inputs = _further_inputs(signature.inputs, photos, declared)
    inputs = tuple(sorted(signature.inputs, key=lambda spec: spec.name != photos.name))
    signature = replace(signature, inputs=inputs, classes=(), probabilities=UNSET)
    names = _class_names(declared, metadata)
    evidence = _gather_evidence(session, signature, photos, further_inputs, len(names), suppresses)
    maker = _find_maker(declared.get("form"), evidence)
    keys = maker.boxes | declared | further_inputs
    detector, notes = _build_detector(keys, names, evidence)
    if signature.batches and evidence.values[detector.boxes_output].ndim == 2:
        raise NotADetector(
            f"boxes: {detector.boxes_output!r} has one row for each photo, not for each box; leave it out"
        )
    signature = replace(signature, detector=detector)
    if not signature.image or _declared_image_keys(metadata):  # the result of a job has `image` already
        signature, image_notes = _with_image(signature, photos, maker, evidence)
        notes += image_notes
    decode_detections(signature, evidence.values)
    if "classes" in declared and not notes:
        return DescribedDetector(signature, ())
    shown_classes = format_list([printable(name, 30) for name in detector.classes])
    summary = f"it is a detector ({detector.text}), and answers photos with boxes of {shown_classes}"
    return DescribedDetector(signature, (summary, *filter(None, [maker.note]), *notes))


def _declared_image_keys(metadata: Mapping[str, str]) -> Keys:
    keys = parse_json(metadata.get(METADATA_PREFIX + "image", "{}"))
    if not isinstance(keys, dict):
        raise ConfigError('image: expected a dict such as {"scale": [0, 1], "fit": "stretch"}')
    return keys


def _further_inputs(inputs: Sequence[TensorSpec], photos: TensorSpec, declared: Keys) -> dict[str, str]:
    """Return the names of the inputs that are filled in for a photo, under the keys of the declaration."""
    shapes = {spec.name: spec.shape for spec in inputs if spec.name != photos.name}
    roles = {}
    for role, usual_name, axis_count in (("mask_input", MASK_INPUT, 3), ("size_input", SIZE_INPUT, 2)):
        name = declared.get(role, usual_name)
        if len(shapes.get(name, ())) == axis_count:
            roles[role] = name
        elif role in declared:
            raise ConfigError(f"boxes.{role}: expected an input with {axis_count} axes, of {_tensors_text(inputs)}")
    if unknown := [name for name in shapes if name not in roles.values()]:
        raise ConfigError(
            f"boxes: a photo does not fill the input {unknown[0]!r}; if it is a mask of the pixels or the size to which "
            f"boxes are scaled, give --boxes mask_input={unknown[0]} or --boxes size_input={unknown[0]}"
        )
    return roles


def _class_names(declared: Keys, metadata: Mapping[str, str]) -> list[str]:
    """Return the names by their position, with '' for a number that has none. The user's own come first."""
    if "classes" in declared:
        return list(declared["classes"])
    if "classes" in metadata:
        names = _names_in_metadata("classes", metadata)
        original_names = parse_literal(metadata.get("names", ""))
        if isinstance(original_names, dict) and len(original_names) != len(names):
            raise ConfigError(f"classes: there are {len(names)} names, but the model has {len(original_names)} classes")
        return names
    if "names" in metadata:
        return _names_in_metadata("names", metadata)
    config = stored_config(metadata)
    return _by_position(config.classes) if config else []


def _names_in_metadata(key: str, metadata: Mapping[str, str]) -> list[str]:
    names = parse_literal(metadata[key])
    if isinstance(names, dict) and len(names) == 1 and isinstance(only := next(iter(names.values())), list):
        names = only  # they are given under the name of an output
    if isinstance(names, dict) and all(str(number).isdecimal() for number in names):
        names = _by_position({int(number): name for number, name in names.items()})
    if not isinstance(names, list | tuple) or not all(isinstance(name, str | int | float) for name in names):
        raise ConfigError(f"the metadata `{key}` is not a list of class names; give them, as in --classes cat,dog")
    return list(map(str, names))


def _by_position(names: Mapping[int, Any]) -> list[Any]:
    if max(names, default=0) > 100_000:
        raise ConfigError("the model numbers a class above 100000; give the names, as in --classes cat,dog")
    return [names.get(number, "") for number in range(max(names, default=-1) + 1)]


def _gather_evidence(
    session: ProbeSession,
    signature: Signature,
    photos: TensorSpec,
    further_inputs: dict[str, str],
    class_count: int,
    suppresses: bool,
) -> Evidence:
    """Run the model on one photo of noise."""
    channels_last = _declared_image_keys(session.metadata).get("channels_last")
    keys = {"scale": [0, 255], "fit": "stretch", "channels_last": channels_last}
    image: Any = declared_input("image", keys, (photos,))[0]
    noise = np.random.default_rng(0).random((1, *photos.shape[1:]), np.float32)
    rows = (noise if photos.datatype.startswith("FP") else noise * 255).astype(DTYPES[photos.datatype])
    filling = replace(Detector("", ()), **further_inputs)
    results = session.run(photo_feed(replace(signature, declared_image=image, detector=filling), rows))
    values = {spec.name: result for spec, result in zip(session.outputs, results, strict=True)}
    outputs = [
        replace(spec, shape=values[spec.name].shape)
        for spec in session.outputs
        if spec.datatype not in ("BYTES", "BOOL") and not spec.name.endswith(LENGTH_SUFFIX)
    ]
    if not outputs:
        raise NotADetector("boxes: the model has no output of numbers; leave it out")
    config = stored_config(session.metadata)
    return Evidence(signature.inputs, outputs, values, image.size, session.metadata, config, class_count, suppresses)


def _find_maker(form: str | None, evidence: Evidence) -> Maker:
    maker = recognise(evidence)
    if form is not None and maker is None:
        return form_defaults(form, evidence)
    if maker is None:
        error_type = ConfigError if is_ultralytics(evidence.metadata) else NotADetector
        raise error_type(
            f"boxes.form is missing: the outputs {_tensors_text(evidence.outputs)} do not tell it; "
            f"give {FORMS_TEXT}, as in --boxes yolo"
        )
    if form is None or form == maker.boxes["form"]:
        return maker
    doubt = f"it looks like the form {maker.boxes['form']}; if its boxes are wrong, push it with that form"
    return form_defaults(form, evidence)._replace(note=doubt)


def _build_detector(keys: Keys, names: list[str], evidence: Evidence) -> tuple[Detector, list[str]]:
    """Complete the keys from the shapes of the outputs, and check them against these."""
    shapes = {spec.name: spec.shape for spec in evidence.outputs}
    for role in ("boxes_output", "scores_output", "classes_output", "count_output"):
        if role in keys and keys[role] not in shapes:
            raise ConfigError(
                f"boxes.{role}: the model has no output {printable(keys[role], 60)!r}, "
                f"only {_tensors_text(evidence.outputs)}"
            )
    complete = {"yolo": _complete_yolo, "yolov5": _complete_yolo, "rows": _complete_rows, "lists": _complete_lists}
    keys, score_columns = complete.get(keys["form"], _complete_detr)(keys, len(names), evidence)
    notes = []
    if not names and score_columns and BOXES_KEY in evidence.metadata:
        names = list(map(str, range(score_columns)))
        notes.append("the file has no class names, so the classes are numbers; name them as in --classes cat,dog")
    if not names:
        raise ConfigError(
            "classes is missing: the file has no class names; "
            "give them in the model's order, as in --classes cat,dog or --classes names.txt"
        )
    first_number = keys.pop("first_class", 0)
    if "first_class" not in boxes_keys(evidence.metadata):
        first_number = 0 if names[0].lower() in _PLACEHOLDER_NAMES else first_number
        notes += _check_numbering(keys["form"], names, first_number, score_columns)
    if score_columns and first_number + len(names) > score_columns:
        raise ConfigError(f"classes: there are {len(names)} names, but scores for {score_columns - first_number}")
    has_gaps = "classes" not in keys and keys["form"] in ("lists", "detr")
    classes = _named_classes(names, first_number, _PLACEHOLDER_NAMES if has_gaps else ("",))
    numbers = () if list(classes) == list(range(len(classes))) else tuple(classes)
    fields = keys | {"classes": tuple(classes.values()), "class_numbers": numbers, "suppresses": evidence.suppresses}
    detector = msgspec.convert(fields, Detector)
    return detector, notes + _value_notes(detector, evidence)


def _check_numbering(form: str, names: list[str], first_number: int, score_columns: int) -> list[str]:
    """Return notes on the assumed number of the first class. Raises ConfigError if it is too doubtful."""
    first_name = printable(names[0], 30)
    if form == "detr" and len(names) < score_columns and names[0].lower() not in _PLACEHOLDER_NAMES:
        # The releases of RF-DETR differ in whether the spare column is the first or the last.
        raise ConfigError(
            f"boxes.first_class is missing: there are {len(names)} names, but scores for {score_columns}; "
            f"give the model's number for {first_name!r}, as in --boxes first_class=0 or first_class=1"
        )
    if first_number == 1 and len(names) == 80 and names[10:12] == ["fire hydrant", "stop sign"]:
        raise ConfigError(
            "classes: these are COCO's 80 names, but the pretrained models of torchvision and TensorFlow number them "
            "from 1 to 90; write N/A for each number that is not used, or give --boxes first_class=1 if it has no gaps"
        )
    if form != "lists":
        return []
    remedy = f"if its numbers start at {1 - first_number}, push with --boxes first_class={1 - first_number}"
    return [f"assumed: the model's class {first_number} is {first_name!r}; {remedy}"]


def _named_classes(names: list[str], first_number: int, placeholders: Sequence[str]) -> dict[int, str]:
    """Return the classes by the graph's numbers. A name that comes twice gets its number, so that counts stay apart."""
    classes: dict[int, str] = {}
    seen = set()
    for number, name in enumerate(names, first_number):
        if name.lower() not in placeholders:
            classes[number] = f"{name} ({number})" if name in seen else name
            seen.add(name)
    if not classes:
        raise ConfigError("classes: none of the names is that of an object; give them, as in --classes cat,dog")
    return classes


# Each of these returns the completed keys, and for how many classes the graph has scores, or 0 if it gives numbers.


def _complete_yolo(keys: Keys, class_count: int, evidence: Evidence) -> tuple[Keys, int]:
    spec = _main_output(keys, evidence)
    leading = 5 if keys["form"] == "yolov5" else 4
    expected = f"(photos, {leading} + classes, candidates) or its transpose"
    if len(spec.shape) != 3 or spec.shape[0] != 1:
        raise _misfit(keys, expected, [spec])
    other_columns = leading + count_extra_columns(evidence)
    width = other_columns + keys.get("first_class", 0) + class_count
    if "transposed" not in keys:
        fits = [length == width for length in spec.shape[1:]] if class_count else [False, False]
        keys = keys | {"transposed": fits[1] if fits[0] != fits[1] else spec.shape[1] > spec.shape[2]}
    columns = spec.shape[2 if keys["transposed"] else 1]
    if columns <= other_columns:
        raise _misfit(keys, expected, [spec])
    if class_count and columns != width:
        other_form = {4 + class_count: "yolo", 5 + class_count: "yolov5" if keys["transposed"] else ""}.get(columns)
        raise ConfigError(
            f"classes: there are {class_count} names, but {_tensors_text([spec])} has scores for {columns - other_columns}"
            + (f"; it would fit --boxes {other_form}" if other_form else "")
        )
    return keys | {"boxes_output": spec.name}, columns - other_columns


def _complete_rows(keys: Keys, _: int, evidence: Evidence) -> tuple[Keys, int]:
    spec = _main_output(keys, evidence)
    is_flat = len(spec.shape) == 2
    columns = spec.shape[-1] if is_flat or (len(spec.shape) == 3 and spec.shape[0] == 1) else 0
    row = keys.get("row", ("photo", "box", "class", "score") if columns == 7 and is_flat else ("box", "score", "class"))
    if sorted(part for part in row if part != "photo") != ["box", "class", "score"] or len(row) > 4:
        raise ConfigError("boxes.row: expected box, score and class once each, as in --boxes row=photo,box,class,score")
    width = len(row) + 3
    may_have_more = "row" in keys or evidence.metadata.get("task") in ("segment", "pose")
    if columns < width or (columns > width and not may_have_more):
        raise _misfit(keys, f"(photos, boxes, {width}), or other columns in --boxes row=photo,box,score,class", [spec])
    return {"coordinates": "xyxy", "max_overlap": 1} | keys | {"row": row, "boxes_output": spec.name}, 0


def _complete_lists(keys: Keys, _: int, evidence: Evidence) -> tuple[Keys, int]:
    keys = {"coordinates": "xyxy", "max_overlap": 1, **keys}
    floats = [spec for spec in evidence.outputs if spec.datatype.startswith("FP")]
    boxes = _choose_output(keys, "boxes_output", [spec for spec in floats if spec.shape[1:][-1:] == (4,)], evidence)
    list_shape = boxes.shape[:-1]
    if len(list_shape) not in (1, 2) or boxes.shape[-1] not in (4, 5) or list_shape[:-1] not in ((), (1,)):
        raise _misfit(keys, "boxes of shape (photos, boxes, 4)", [boxes])
    lists = [spec for spec in evidence.outputs if spec.shape in (list_shape, (*list_shape, 1))]
    chosen = [_choose_output(keys, "classes_output", [spec for spec in lists if spec not in floats], evidence)]
    if boxes.shape[-1] == 4 or "scores_output" in keys:
        chosen.append(_choose_output(keys, "scores_output", [spec for spec in lists if spec in floats], evidence))
    if misfits := [spec for spec in chosen if spec not in lists]:
        raise _misfit(keys, "a score and a class for each box", [boxes, *misfits])
    if "count_output" in keys and evidence.values[keys["count_output"]].size != 1:
        raise ConfigError(f"boxes.count_output: {keys['count_output']!r} is not one number for each photo")
    return keys, 0


def _complete_detr(keys: Keys, class_count: int, evidence: Evidence) -> tuple[Keys, int]:
    keys = dict(keys)
    tables = [spec for spec in evidence.outputs if len(spec.shape) == 3 and spec.shape[0] == 1]
    boxes = _choose_output(keys, "boxes_output", [spec for spec in tables if spec.shape[2] == 4], evidence)
    others = [spec for spec in tables if spec != boxes and spec.shape[:2] == boxes.shape[:2]]
    scores = _choose_output(keys, "scores_output", others, evidence)
    if boxes not in tables or boxes.shape[2] != 4 or scores not in others:
        raise _misfit(keys, "(photos, candidates, 4) and (photos, candidates, classes)", [boxes, scores])
    if missing := [key for key in ("unit", "coordinates") if key not in keys]:
        raise ConfigError(
            f"boxes.{missing[0]} is missing: the file does not tell how {boxes.name!r} is written; "
            "give that, as in --boxes unit=pixels --boxes coordinates=xyxy"
        )
    if "activation" not in keys and (class_count or BOXES_KEY in evidence.metadata):
        raise ConfigError(
            f"boxes.activation is missing: {_tensors_text([scores])} does not tell it; give --boxes activation=softmax "
            "for DETR and YOLOS, or sigmoid for RT-DETR, D-FINE, RF-DETR and Deformable DETR"
        )
    columns = scores.shape[2] - (keys.get("activation") == "softmax")  # its last column is "no object"
    # RF-DETR has a column more than it has classes.
    if class_count and columns - keys.get("first_class", 0) - class_count > 1:
        raise ConfigError(
            f"classes: there are {class_count} names, but {_tensors_text([scores])} has scores for {columns}; "
            "write N/A for each number that is not used"
        )
    return keys, columns


def _main_output(keys: Keys, evidence: Evidence) -> TensorSpec:
    return next((spec for spec in evidence.outputs if spec.name == keys.get("boxes_output")), evidence.outputs[0])


def _choose_output(keys: Keys, role: str, fitting: Sequence[TensorSpec], evidence: Evidence) -> TensorSpec:
    """Return the output that the keys name for a role, or else the only one that fits, which is put into the keys."""
    if role not in keys:
        if len(fitting) != 1:
            raise ConfigError(
                f"boxes.{role} is missing: say which of {_tensors_text(evidence.outputs)} it is, "
                f"as in --boxes {role}={shlex.quote((fitting or evidence.outputs)[0].name)}"
            )
        keys[role] = fitting[0].name
    return next(spec for spec in evidence.outputs if spec.name == keys[role])


def _misfit(keys: Keys, expected: str, outputs: Sequence[TensorSpec]) -> ConfigError:
    return ConfigError(
        f"boxes.form: {keys['form']} needs {expected}, but the model gives {_tensors_text(outputs)}; "
        "`fogctl docs detectors` describes the forms"
    )


def _value_notes(detector: Detector, evidence: Evidence) -> list[str]:
    """Return notes on values of the trial run that speak against the declaration."""
    output = evidence.values[detector.boxes_output]
    scores: Array = evidence.values.get(detector.scores_output, np.empty(0))
    boxes = output[..., :4]
    if detector.form in ("yolo", "yolov5"):
        table = output[0] if detector.transposed else output[0].T
        boxes, scores = table[:, :4], table[:, 4 : 4 + len(detector.classes)]
    elif detector.form == "rows":
        columns = [part for part in detector.row for _ in range(4 if part == "box" else 1)]
        boxes, scores = output[..., columns.index("box") :][..., :4], output[..., columns.index("score")]
    largest = np.max(boxes, where=np.isfinite(boxes), initial=0)
    notes = []
    if detector.activation == "none" and ((scores > 1.01) & np.isfinite(scores)).any():
        notes.append("its scores are no probabilities; check the form, or push with --boxes activation=sigmoid")
    if detector.unit == "pixels" and 0 < largest < 1.5:
        notes.append("its boxes look like fractions of the input; if they are, push with --boxes unit=fractions")
    if detector.unit == "fractions" and largest > 8:
        notes.append("its boxes look like pixels; if they are, push with --boxes unit=pixels")
    if detector.coordinates == "cxcywh" and boxes.size and (boxes[..., 2:] < 0).mean() > 0.2:
        notes.append("many of its boxes have a negative size; export it with the step that decodes the boxes")
    return notes


def _with_image(
    signature: Signature, photos: TensorSpec, maker: Maker, evidence: Evidence
) -> tuple[Signature, list[str]]:
    """Add the declared image, with the maker's defaults for each group of keys that the user has left out."""
    declared = _declared_image_keys(evidence.metadata)
    defaults = maker.image
    takes_bytes = not photos.datatype.startswith("FP")
    replaced: tuple[str, ...] = _SCALE_KEYS if "scale" in declared or takes_bytes else ()
    if declared.get("fit", defaults.get("fit")) != defaults.get("fit") or "resize" in declared:
        replaced += _FIT_KEYS
    defaults = {key: value for key, value in defaults.items() if key not in replaced and key not in declared}
    keys = defaults | declared
    missing = []
    if "scale" not in keys and not takes_bytes:
        missing.append("--image scale=0,1 (and mean and std, if training used them)")
    if "fit" not in keys and "resize" not in keys:
        missing.append("--image fit=stretch (or pad)")
    if missing:
        raise ConfigError(f"image: the file does not tell how photos were prepared; give {' and '.join(missing)}")
    image: Any = declared_input("image", keys, (photos,))[0]
    signature = replace(signature, image=UNSET, declared_image=image)
    if not defaults and ("size" in declared or -1 not in signature.inputs[0].shape[1:]):
        return signature, []
    assert signature.detector
    remedy = f"if training differed, push with --boxes {signature.detector.form} --image KEY=VALUE"
    return signature, [f"assumed for photos: {image.text}; {remedy}"]


def _tensors_text(specs: Sequence[TensorSpec]) -> str:
    return printable(format_list([f"{spec.name!r} {list(spec.shape)}" for spec in specs]), 200)
