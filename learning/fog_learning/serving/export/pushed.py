"""Prepares an ONNX file that a user pushed to the model registry for serving. All errors are ConfigError.

It infers from the graph what the outputs mean: a label (the predicted class itself), scores, or probabilities. It also
makes the few changes that serving needs.

A node is an ONNX operator.
"""

from __future__ import annotations

from collections import Counter
from collections.abc import Collection, Iterator, Sequence
from contextlib import suppress
from typing import Any, Final

import numpy as np
from msgspec import UNSET
from msgspec.structs import replace
from onnx import GraphProto, ModelProto, NodeProto, TensorProto, helper, numpy_helper

from fog_common.errors import ConfigError
from fog_common.wire.serving.deployment import Export, ModelLabel, Signature
from fog_common.wire.text import printable
from fog_learning.serving.export.class_output import find_class_output, move_to_front
from fog_learning.serving.export.declarations import (
    BOXES_KEY,
    METADATA_PREFIX,
    apply_declared_shape,
    model_metadata,
    tensor_spec,
    write_boxes_declaration,
)
from fog_learning.serving.export.detector_file import declares_only_image, fix_input_sizes, looks_like_detector
from fog_learning.serving.export.detector_makers import task_without_boxes
from fog_learning.serving.export.detector_signature import NotADetector, describe_detector
from fog_learning.serving.export.files import ExportFiles, check_onnx_file
from fog_learning.serving.export.graph import (
    OPSET,
    all_nodes,
    axes_of,
    model_bytes,
    parse_model,
    required_inputs,
    type_of,
)
from fog_learning.serving.export.literals import parse_literal
from fog_learning.serving.export.node_order import with_sorted_nodes
from fog_learning.serving.export.probe import PROBE_ROWS, ProbeSession, has_independent_rows, random_inputs
from fog_learning.serving.export.screening import clear_weights, screen_model
from fog_learning.serving.export.suppression import has_suppression
from fog_learning.serving.inference.scores import are_probabilities

PASS_THROUGH_OPS: Final = (
    "Identity",
    "Cast",
    "Reshape",
    "Squeeze",
    "Unsqueeze",
    "Flatten",
    "QuantizeLinear",
    "DequantizeLinear",
)
"""Operators that pass on the values of their first input."""
_ARGMAX_PRESERVING_OPS: Final = (*PASS_THROUGH_OPS, "ArgMax", "Softmax", "LogSoftmax", "Sigmoid", "Normalizer")
_LOOKUP_OPS: Final = ("ArrayFeatureExtractor", "Gather")
"""Operators that index their first input by their second."""
_LABEL_ATTRIBUTES: Final = ("classlabels_strings", "classlabels_ints", "classlabels_int64s")


def remove_zip_maps(model: ModelProto) -> bool:
    """Turn ZipMap outputs (maps of scores) into matrices, and return whether there were any."""
    graph = model.graph
    zipped = [
        (info, node)
        for info in graph.output
        for node in producer_chain(graph, info.name, ("Identity",))
        if node.op_type == "ZipMap"
    ]
    for info, node in zipped:
        info.type.CopyFrom(helper.make_tensor_type_proto(TensorProto.FLOAT, [None, len(_class_labels(node))]))
    for _, node in zipped:
        node.CopyFrom(helper.make_node("Identity", node.input, node.output, node.name))
        del graph.value_info[:]  # the recorded types of intermediate tensors are out of date
        ensure_standard_opset(model)
    return bool(zipped)


def producer_chain(graph: GraphProto, name: str, through: Collection[str] = PASS_THROUGH_OPS) -> Iterator[NodeProto]:
    """Yield the node that produces a tensor, then walk upstream for as long as the operators are in `through`."""
    for node in reversed(graph.node):
        if name in node.output:
            yield node
            if node.op_type not in through and not (node.op_type == "Concat" and len(node.input) == 1):
                return
            name = node.input[0]


def ensure_standard_opset(model: ModelProto) -> None:
    """Import the standard operators, unless the model does."""
    if all(opset.domain not in ("", "ai.onnx") for opset in model.opset_import):
        model.opset_import.append(helper.make_opsetid("", OPSET))


def _find_label(graph: GraphProto, output: str) -> ModelLabel | None:
    """Return the output as a label if it is a classifier operator's label, an argmax, or a lookup by an argmax."""
    nodes = list(producer_chain(graph, output))
    if not nodes:
        return None
    origin = nodes[-1]
    origin_output = nodes[-2].input[0] if len(nodes) > 1 else output
    values: Any = None
    if origin.op_type.endswith("Classifier") and origin_output == origin.output[0]:
        values = _class_labels(origin)
    elif origin.op_type == "ArgMax":
        values = ()
    elif origin.op_type in _LOOKUP_OPS and any(
        node.op_type == "ArgMax" for node in producer_chain(graph, origin.input[1])
    ):
        tables = (each for each in graph.initializer if each.name == origin.input[0] and len(each.dims) == 1)
        table = next(map(numpy_helper.to_array, tables), None)
        # Labels may be booleans, integers or strings.
        if table is not None and table.dtype.kind in "biuOUT":
            values = tuple(table.tolist())
    if values is None:
        return None
    return ModelLabel(output, tuple(str(int(value) if isinstance(value, bool) else value) for value in values))


def _class_labels(node: NodeProto) -> tuple[Any, ...]:
    label_attributes = (attribute for attribute in node.attribute if attribute.name in _LABEL_ATTRIBUTES)
    values = [value for attribute in label_attributes for value in helper.get_attribute_value(attribute)]
    return tuple(value.decode(errors="replace") if isinstance(value, bytes) else value for value in values)


def validate_names(value: Any, text: str, shape: Sequence[int], axis: int, tensor: str) -> tuple[str, ...]:
    """Return the names along an axis of a tensor, or raise ValueError with the reason why they cannot be used.

    `value` is a list of names or a dict of them by index, parsed from `text`. `tensor` names the tensor in errors.
    """
    if isinstance(value, dict):
        names_by_index = {str(key): name for key, name in value.items()}
        value = [names_by_index.get(str(index)) for index in range(len(value))]
    if not isinstance(value, list | tuple) or not all(isinstance(name, str | int | float) for name in value):
        raise ValueError(f"{printable(text, 60)!r} is not a list of names; write it with json.dumps(list(names))")
    names = tuple(map(str, value))
    if not -len(shape) <= axis < len(shape) or shape[axis] < 0:
        raise ValueError(f"{tensor} has shape {list(shape)}, without a fixed number of columns")
    if len(names) != shape[axis]:
        looks_space_separated = len(names) == 1 and "," not in text and " " in text
        hint = "; separate the names with commas" if looks_space_separated else ""
        raise ValueError(f"its length is {len(names)}, but {tensor} has shape {list(shape)}{hint}")
    if duplicates := [name for name, count in Counter(names).items() if count > 1]:
        raise ValueError(f"it has {printable(duplicates[0], 60)!r} more than once")
    return names


_SEQUENCE_OPS: Final = {"LSTM", "GRU", "RNN", "Scan", "CumSum"}
"""If rows affect each other in a model with one of these operators, they are treated as steps of one sequence."""
_ONE_BY_ONE_NOTE: Final = "the rows of one request affect each other's answers, so they are computed one by one"


def check_pushed_file(content: bytes) -> ExportFiles:
    """Validate a pushed file, and return it as an export.

    The file is rewritten only if its nodes are out of order, or if it outputs maps, drops the batch axis for a single
    row, has a batch of 1 built in although it declares any, or declares sizes for free axes. A detector that the user
    has not declared as one is described as such only on top of that, so it takes and gives the same tensors as any
    other file would.
    """
    content = with_sorted_nodes(content)
    try:
        return _check_file(content)
    except ConfigError as error:
        model = parse_model(content)
        if BOXES_KEY in model_metadata(model):
            raise
        if not looks_like_detector(model):
            if has_suppression(model) and "--boxes" not in str(error):
                raise ConfigError(f"{error}. If it is a detector, push it with --boxes FORM") from None
            raise
        # A declared detector may have its own NMS, and its free axes get the size of its photos.
        write_boxes_declaration(model, {})
        try:
            return _check_file(model_bytes(model))
        except NotADetector:
            if has_suppression(model):
                raise
        raise


def _check_file(content: bytes) -> ExportFiles:
    content = _with_declared_sizes(_without_zip_maps(content))
    files = check_onnx_file(content)
    signature = files.export.signature
    if not signature.batches and (squeezed := _squeezed_outputs(ProbeSession(content), signature)):
        files = check_onnx_file(content := _restore_batch_axis(content, squeezed))
        signature = files.export.signature
    if not signature.batches and _has_batch_of_one_built_in(ProbeSession(content), signature):
        files = check_onnx_file(content := _with_batch_of_one(content))
    model, session = clear_weights(parse_model(content)), ProbeSession(content)
    export = _describe_outputs(files.export, model, session)
    return replace(files, export=export if export.signature.detector else _with_detector(export, model, session))


def _with_detector(export: Export, model: ModelProto, session: ProbeSession) -> Export:
    """Describe the model as a detector if it is recognised as one. If a fact is missing, a note asks for it."""
    notes = export.notes or ()
    if task_without_boxes(session.metadata) == "obb":
        return replace(
            export, notes=(*notes, "its boxes are rotated, which foglearn does not read, so it gives tensors")
        )
    if not looks_like_detector(model):
        return export
    try:
        signature, detector_notes = describe_detector(session, export.signature, has_suppression(model))
    except NotADetector:
        return export
    except ConfigError as error:
        return replace(export, notes=(*notes, f"it looks like a detector, but gives only tensors so far: {error}"))
    if declares_only_image(model) or export.signature.image:
        assert signature.detector
        hint = f"it looks like a detector; to answer photos with boxes, push it with --boxes {signature.detector.form}"
        return replace(export, notes=(*notes, hint))
    other_notes = [note for note in notes if not note.startswith("the metadata `classes`")]
    return replace(export, signature=signature, notes=(*detector_notes, *other_notes))


def _without_zip_maps(content: bytes) -> bytes:
    model = parse_model(content)
    if all(node.op_type != "ZipMap" for node in model.graph.node):
        return content
    screen_model(content)  # refuse an invalid or unsupported graph before rewriting it
    return model_bytes(model) if remove_zip_maps(model) else content


def _with_declared_sizes(content: bytes) -> bytes:
    """Return the file with the sizes of a declared image or sound (see its metadata) in place of free input axes."""
    if METADATA_PREFIX.encode() not in content:
        return content
    model = parse_model(content)
    original_inputs = list(map(tensor_spec, model.graph.input))
    if BOXES_KEY in model_metadata(model):
        fix_input_sizes(model)
    else:
        apply_declared_shape(model)
    return content if original_inputs == list(map(tensor_spec, model.graph.input)) else model_bytes(model)


def _squeezed_outputs(session: ProbeSession, signature: Signature) -> dict[str, tuple[int, ...]]:
    """Return the row shape of each output that loses its batch axis when there is only one row."""
    with suppress(ConfigError):
        single_results, pair_results = (
            session.run(random_inputs(session, rows, 0, signature.trial_length)) for rows in (1, 2)
        )
        if all(-1 not in spec.shape[1:] for spec in signature.inputs):
            shapes = zip(session.outputs, single_results, pair_results, strict=True)
            return {
                spec.name: single_output.shape
                for spec, single_output, pair_output in shapes
                if pair_output.shape == (2, *single_output.shape)
            }
    return {}


def _restore_batch_axis(content: bytes, squeezed: dict[str, tuple[int, ...]]) -> bytes:
    """Return the model changed so that these outputs always have a batch axis."""
    model = ModelProto.FromString(content)
    graph = model.graph
    for info in graph.output:
        if info.name not in squeezed:
            continue
        squeezed_name = _unused_name(graph, f"{info.name}.squeezed")
        shape_name = _unused_name(graph, f"{info.name}.shape")
        for node in all_nodes(graph.node):
            for names in (node.input, node.output):
                names[:] = [squeezed_name if name == info.name else name for name in names]
        batched_shape = numpy_helper.from_array(np.array([-1, *squeezed[info.name]], np.int64))
        graph.node.append(helper.make_node("Constant", [], [shape_name], value=batched_shape))
        graph.node.append(helper.make_node("Reshape", [squeezed_name, shape_name], [info.name]))
        info.type.CopyFrom(helper.make_tensor_type_proto(type_of(info), [None, *squeezed[info.name]]))
    del graph.value_info[:]
    ensure_standard_opset(model)
    return model_bytes(model)


def _has_batch_of_one_built_in(session: ProbeSession, signature: Signature) -> bool:
    """Whether the inputs declare any number of rows, but an operator such as a Reshape to [1, -1] assumes one.

    Several rows then fail, or their answers come out joined into one.
    """
    if any(spec.shape[:1] != (-1,) for spec in signature.inputs):
        return False
    feed = random_inputs(session, 2, 0, signature.trial_length)
    try:
        single_results = [
            session.run(feed | {spec.name: feed[spec.name][row : row + 1] for spec in signature.inputs})
            for row in (0, 1)
        ]
    except ConfigError:
        return False
    try:
        pair_results = session.run(feed)
    except ConfigError:
        return True
    for pair_output, *single_outputs in zip(pair_results, *single_results, strict=True):
        joined = np.concatenate([output.ravel() for output in single_outputs])
        if pair_output.shape != (1, joined.size) or not joined.size or joined.dtype == object:
            continue
        if np.allclose(pair_output[0], joined, rtol=1e-3, atol=1e-5):
            return True
    return False


def _with_batch_of_one(content: bytes) -> bytes:
    """Return the model with 1 as the declared number of rows."""
    model = ModelProto.FromString(content)
    inputs = required_inputs(model.graph)
    batch_names = {axis.dim_param for info in inputs for axis in axes_of(info)[:1]}
    for info in (*inputs, *model.graph.output):
        for axis in axes_of(info)[:1]:
            if info in inputs or (axis.dim_param and axis.dim_param in batch_names):
                axis.dim_value = 1
    del model.graph.value_info[:]
    return model_bytes(model)


def _unused_name(graph: GraphProto, candidate: str) -> str:
    used = {name for node in all_nodes(graph.node) for name in node.output}
    used |= {tensor.name for tensor in (*graph.input, *graph.initializer)}
    while candidate in used:
        candidate += "_"
    return candidate


def _describe_outputs(export: Export, model: ModelProto, session: ProbeSession) -> Export:
    signature, notes = export.signature, list(export.notes or ())
    if not signature.detector:
        signature, notes = _with_classes(_with_label(signature, model.graph), session.metadata.get("classes"))
    first_input = signature.inputs[0]
    text = session.metadata.get("features")
    if not signature.features and text is not None:
        try:
            features = validate_names(parse_literal(text), text, first_input.shape, 1, f"input {first_input.name!r}")
            signature = replace(signature, features=features)
        except ValueError as error:
            notes.append(
                f"the metadata `features` is not used, so columns are taken in the order in which they come: {error}"
            )
    if signature.classes:
        signature = replace(signature, probabilities=gives_probabilities(model, session, signature))
    if not signature.batches:
        signature = replace(signature, one_by_one=_needs_single_rows(model, session, signature))
        if signature.one_by_one and first_input.shape[0] < 0:
            notes.append(_ONE_BY_ONE_NOTE)
    return replace(export, signature=signature, notes=tuple(notes) or UNSET)


def _with_classes(signature: Signature, text: str | None) -> tuple[Signature, list[str]]:
    """Return the signature with the classes in the metadata `text` (or else the model's labels), and any notes."""
    label = signature.label
    model_labels = label.values if label else ()
    if label and label.output == signature.outputs[0].name:
        note = "the metadata `classes` is not used, as the model gives no score for each class"
        return replace(signature, classes=()), [] if text is None else [note]
    fallback_signature = replace(signature, classes=model_labels)
    if text is None:
        return fallback_signature, []
    try:
        scores, declared_names = find_class_output(parse_literal(text), signature.outputs, first_has_scores=bool(label))
        classes = validate_names(declared_names, text, scores.shape, -1, f"output {scores.name!r}")
    except ValueError as error:
        consequence = "answers have the model's own labels" if model_labels else "answers are numbers"
        return fallback_signature, [f"the metadata `classes` is not used, so {consequence}: {error}"]
    if scores != signature.outputs[0]:  # the label is that of another output
        return replace(signature, outputs=move_to_front(scores, signature.outputs), classes=classes, label=UNSET), []
    if classes != model_labels and set(classes) == set(model_labels):
        return fallback_signature, [
            "the metadata `classes` is not used: it has the model's own labels in another order"
        ]
    return replace(signature, classes=classes), []


def _with_label(signature: Signature, graph: GraphProto) -> Signature:
    """Add the model's label output if it has exactly one, and move the matching scores to the front.

    A label output has one integer or string for each row. Its scores are a matrix of floats with a column for each
    class, preferably one that the graph derives from the same tensor as the label.
    """
    scalar_outputs = (
        spec
        for spec in signature.outputs
        if not spec.datatype.startswith(("FP", "BOOL")) and spec.shape[1:] in ((), (1,))
    )
    labels = [found for spec in scalar_outputs if (found := _find_label(graph, spec.name))]
    if len(labels) != 1:
        return signature
    (label,) = labels
    matching = [
        spec
        for spec in signature.outputs
        if spec.datatype.startswith("FP")
        and len(spec.shape) == 2
        and spec.shape[1] > 1
        and len(label.values) in (0, spec.shape[1])
    ]
    if not matching:
        if label.values and label.output == signature.outputs[0].name:
            return replace(signature, label=label)
        return signature
    # Among several other outputs, an ArgMax without a table of labels does not show which one has the class scores.
    if not label.values and len(signature.outputs) > 2:
        return signature
    label_origins = _score_origins(graph, label.output)
    scores = next((spec for spec in matching if label_origins & _score_origins(graph, spec.name)), None)
    if scores is None and not (label.values and len(matching) == 1):
        return signature
    scores = scores or matching[0]
    values = label.values or tuple(map(str, range(scores.shape[1])))
    return replace(signature, outputs=move_to_front(scores, signature.outputs), label=replace(label, values=values))


def _score_origins(graph: GraphProto, name: str) -> set[str]:
    """Return the upstream tensors that have the same best class as this one, and their operators' other outputs."""
    nodes = list(producer_chain(graph, name, _ARGMAX_PRESERVING_OPS))
    origins = {
        name,
        *(output for node in nodes for output in node.output),
        *(node.input[0] for node in nodes if node.op_type in _ARGMAX_PRESERVING_OPS),
    }
    if nodes and nodes[-1].op_type in _LOOKUP_OPS:
        origins |= _score_origins(graph, nodes[-1].input[1])
    return origins


def gives_probabilities(model: ModelProto, session: ProbeSession, signature: Signature) -> bool:
    """Whether the scores come from a softmax or a sigmoid, or form a distribution for every random test row."""
    name = signature.outputs[0].name
    if not signature.outputs[0].datatype.startswith("FP"):
        return False
    if any(node.op_type in ("Softmax", "Sigmoid") for node in producer_chain(model.graph, name)):
        return True
    output_index = [spec.name for spec in session.outputs].index(name)
    row_count = PROBE_ROWS if signature.batches else 1
    sampled_scores = []
    for seed in range(3):
        with suppress(ConfigError):
            outputs = session.run(random_inputs(session, row_count, seed, signature.trial_length))
            sampled_scores.append(outputs[output_index])
    rows = [
        row for scores in sampled_scores for row in scores.reshape(-1, len(signature.classes)) if np.isfinite(row).all()
    ]
    return bool(rows) and are_probabilities(np.array(rows))


def _needs_single_rows(model: ModelProto, session: ProbeSession, signature: Signature) -> bool:
    """Whether the model takes only one row, or its answer for a row depends on the other rows of the request."""
    first_axes = {spec.shape[:1] for spec in signature.inputs}
    if first_axes != {(-1,)}:
        return (1,) in first_axes and first_axes <= {(1,), (-1,)}
    operators = {node.op_type for node in all_nodes(model.graph.node)}
    takes_tokens = any(spec.shape in ((-1, -1), (-1, 1)) and "INT" in spec.datatype for spec in signature.inputs)
    is_transformer = takes_tokens and not operators.isdisjoint({"Softmax", "Attention"})
    # If the rows of a sequence model affect each other, they are time steps and must stay together. Dynamic
    # quantisation is an exception, because it couples even unrelated rows through their common range.
    if (operators & _SEQUENCE_OPS or is_transformer) and "DynamicQuantizeLinear" not in operators:
        return False
    try:
        runs = {rows: session.run(random_inputs(session, rows, 0, signature.trial_length)) for rows in (1, 2)}
    except ConfigError:
        return False
    has_output_per_row = all(result.shape[:1] == (rows,) for rows, results in runs.items() for result in results)
    return has_output_per_row and not has_independent_rows(session, signature.trial_length)
