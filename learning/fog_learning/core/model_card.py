"""Writes and reads model cards, and checks them against the stored tensors, without importing torch.

A job's result is a safetensors file, and its model card describes the architecture and the `Inputs`: the shape, columns
and classes of the examples, and their scale, which is the normalisation (value - shift) / divide. A result of format
version 1 holds bare weights. From version 2 on the card is in the file's metadata, and later versions also record their
version number there.

A card may come from anybody, so it is not trusted. Throughout this module, `path` only names the result in errors, and
`weights` maps names to tensors or arrays.
"""

from __future__ import annotations

from collections.abc import Iterable, Mapping
from itertools import count, cycle, islice
from pathlib import Path
from typing import Any, Final

import msgspec
from blake3 import blake3
from msgspec import UNSET, UnsetType
from msgspec.structs import replace

from fog_common.compat.formats import FORMAT, check_format
from fog_common.errors import ConfigError, Refused, WireError
from fog_common.sealing.vocabulary import with_vocabulary
from fog_common.wire import tensors
from fog_common.wire.api.jobs import FORMAT_KEY, MODEL_CARD_KEY, ModelCard, Version1Data
from fog_common.wire.control.personalised_models import overlay_tensors
from fog_common.wire.data.inputs import Inputs, Scale
from fog_common.wire.data.media import SoundInput, TextInput
from fog_common.wire.tensors import layout
from fog_learning.core import model_card_v1
from fog_learning.core.registry import method_of, plan_of
from fog_learning.data.scaling import IDENTITY_SCALE
from fog_learning.data.tables.columns import with_encoded_input_shape
from fog_learning.job.blocks import shared_blocks
from fog_learning.job.flower import describe_strategy
from fog_learning.job.model_traits import traits_of
from fog_learning.job.pretrained import is_numpy_model, pretrained_of
from fog_learning.job.sections import JobFile
from fog_learning.job.sums import UNSEEN_MACHINES_KEY
from fog_learning.job.views import View
from fog_learning.models import resolve_model
from fog_learning.models.layers import Shape
from fog_learning.models.pretrained.specs import full_network_spec
from fog_learning.models.sources import JointSpec, OutlineFunction, branch_spec, check_no_side_heads
from fog_learning.models.spec import ModelSpec


def shared_layout(job: JobFile, tensors: Mapping[str, tuple[str, Iterable[int]]]) -> str:
    """Return a digest of the names, dtypes and shapes of the tensors in the job's result.

    `tensors` gives the full model's (dtype, shape) by name. Blocks that each node keeps to itself are left out.
    """
    method, method_settings = plan_of(job)
    shared_block_names = shared_blocks(method.shared(method_settings), tensors)
    return layout(
        (name, *dtype_and_shape)
        for name, dtype_and_shape in tensors.items()
        if name.split(".")[0] in shared_block_names
    )


MODELS_ON_NODES_HINT: Final = (
    "if the models stayed on the nodes, as they do with fedavg unless the job sets `own_models: {to: result}`, "
    "each is the file models/JOB.safetensors in its agent's state folder"
)
PERSONALISED_MODEL_HINT: Final = (
    f"take JOB.nodes/NODE.safetensors of `fogctl job result` (--node NODE); {MODELS_ON_NODES_HINT}; "
    "`fogctl model push` puts one into the registry"
)
MAX_FLOAT32_OFFSET: Final = 32.0
"""The largest distance of raw inputs from 0, in standard deviations, for which float32 is precise enough.

At this distance float32 rounds a raw value by up to 2e-6 deviations, which a model may amplify 50 times before its
answer is off by 1e-4.
"""


def job_card(
    name: str,
    job: JobFile,
    outputs: int | None,
    inputs: Inputs | None,
    classes: tuple[str, ...] = (),
    base_digest: str = "",
) -> ModelCard:
    """Build the card of a job's model from the facts that every node of the job knows.

    Args:
        outputs: The number of the model's outputs, if it is known.
        inputs: The inputs of the job's data set. The model of a job without a data set takes values unscaled.
        classes: The class names of a job of format version 1, which has no `inputs`.
        base_digest: The digest of a Learner's frozen weights.
    """
    if job.learner is not UNSET:
        section = msgspec.json.decode(msgspec.json.encode(job.learner))
        if isinstance(section.get("project"), str):  # a folder of the machine that submitted the job
            del section["project"]
        card = ModelCard(
            job=name,
            model={},
            inputs=inputs or Inputs(()),
            scale="none",
            loss="",
            learner=section,
            base_digest=base_digest,
            seed=job.seed,
        )
        # For code written for the Flower framework, also record which of its aggregation strategies ran.
        return replace(card, strategy=describe_strategy(job)) if job.learner.flower else card
    if "registry" not in job.model and not method_of(job).reads_data:
        unscaled_inputs = Inputs(tuple(job.model["input_shape"]), IDENTITY_SCALE.shift, IDENTITY_SCALE.divide)
        return ModelCard(job=name, model=job.model, outputs=job.model["classes"], inputs=unscaled_inputs, scale="none")
    # These two scales are computed from the data: one for all nodes, or one for each.
    is_scale_measured = job.data.scale in ("shared", "per_node")
    # A job that began under format version 1 stored no inputs.
    if (
        inputs is None
        and outputs is not None
        and is_scale_measured
        and "registry" not in job.model
        and job.loss == "cross_entropy"
        and not job.data.views
    ):
        return model_card_v1.job_card(name, job.model, outputs, Version1Data(job.data.name, job.data.local, classes))
    method, method_settings = plan_of(job)
    model = {key: value for key, value in job.model.items() if key != UNSEEN_MACHINES_KEY}  # it only adds a test
    return ModelCard(
        job=name,
        model=with_encoded_input_shape(model, inputs),
        outputs=outputs,
        inputs=inputs and job.data.view(job.data.default_view_slot).inputs(inputs),
        scale=job.data.scale if isinstance(job.data.scale, str) else "given",  # the job file states the numbers
        label=job.data.label,
        loss=job.loss,
        # If the nodes share only some blocks, the seed is needed to build the model's frozen weights again.
        seed=job.seed if inputs is not None and inputs.frozen and method.shared(method_settings) else UNSET,
    )


def short_digest(base: str) -> str:
    """Shorten what `Learner.base_digest` returns to the form in which jobs and cards store it."""
    return base and str(blake3(base.encode()).hexdigest()[:16])


def check_base_digest(path: str, card: ModelCard, base: str) -> None:
    """Raise ConfigError unless a Learner has the frozen, pretrained weights with which a result was trained.

    `base` is the Learner's digest of these weights.
    """
    if card.base_digest and card.base_digest != short_digest(base):
        raise ConfigError(
            f"{path} was trained on the frozen base {card.base_digest}, but the Learner has "
            f"{short_digest(base) or 'none'} here; give it the code and the pretrained weights with which the job ran"
        )


def pack_personalised_model(
    card: ModelCard,
    node: str,
    model: dict[str, Any],
    personalised_weights: tensors.Buffer,
    shared_weights: tensors.Buffer | None,
) -> bytes:
    """Return the file of one node's full model: its personalised weights over the shared ones, with its input scale.

    `card` is the job's card, and `model` is the `model` section that this node uses.

    Raises:
        WireError: The weights are not encoded tensors.
    """
    scale = card.scales.get(node)
    card = replace(card, model=with_encoded_input_shape(model, card.inputs), owner=node, scales={})
    if card.scale == "per_node" and card.inputs is not None and scale is not None:
        card = replace(card, scale="given", inputs=replace(card.inputs, shift=scale.shift, divide=scale.divide))
    return bytes(tensors.pack(overlay_tensors(personalised_weights, shared_weights), result_metadata(card)))


def result_metadata(card: ModelCard) -> dict[str, str]:
    """Return the metadata with which a result is written."""
    return {MODEL_CARD_KEY: msgspec.json.encode(card).decode(), FORMAT_KEY: str(FORMAT)}


def personalised_model_path(result: Path, node: str) -> Path:
    """Return the path of a node's personalised model, in a folder beside the result JOB.safetensors."""
    return result.with_suffix(".nodes") / f"{node}.safetensors"


def check_format_version(path: str, metadata: Mapping[str, str]) -> None:
    """Raise FormatError if the metadata of a result names an unknown format version."""
    if (format_version := metadata.get(FORMAT_KEY)) is not None:
        is_number = format_version.isdecimal() and len(format_version) < 10
        check_format(path, int(format_version) if is_number else format_version)


def stored_card(path: str, content: tensors.Buffer, card: ModelCard | None = None) -> ModelCard | None:
    """Return the card in a result, or None for bare weights. If `card` is given, it replaces that of the file.

    Raises:
        FormatError: The result has an unknown format version.
        ConfigError: The bytes are not a complete result.
    """
    try:
        metadata = tensors.metadata(content)
        check_format_version(path, metadata)
        tensors.unpack(content)
        if card is None and MODEL_CARD_KEY in metadata:
            return msgspec.json.decode(metadata[MODEL_CARD_KEY], type=ModelCard)
        return card
    except (msgspec.MsgspecError, RecursionError, UnicodeError) as error:
        raise ConfigError(f"{path}: the description of its model is damaged: {error}; fetch the result again") from None
    except WireError:
        raise ConfigError(
            f"{path} is not the result of a job, or not all of it; give JOB.safetensors as `fogctl job result` wrote it"
        ) from None


def read_card(path: str, content: tensors.Buffer, card: ModelCard | None = None) -> tuple[ModelCard, Inputs]:
    """Return the card of a result and its inputs. For bare weights, infer the card from the tensors' shapes.

    The arguments and errors are those of `stored_card`. It also raises ConfigError if the model or its inputs were
    never stored.
    """
    card = stored_card(path, content, card) or model_card_v1.infer_card_from_shapes("", tensor_shapes(content))
    if card is None:
        raise missing_model_error(path)
    if card.inputs is None:
        raise missing_scale_error(path, card)
    return card, card.inputs


def tensor_shapes(content: tensors.Buffer) -> dict[str, Shape]:
    """Return the shapes of a result's tensors by name."""
    return {tensor.name: tensor.shape for tensor in tensors.unpack(content)}


def missing_model_error(path: str) -> ConfigError:
    """Return the error for bare weights that do not make up a built-in model."""
    return ConfigError(
        f"{path} does not describe its model, and its tensors are not all those of a built-in one. "
        "If it is a result of format version 1, give the job's model section to `fogctl predict` or `fogctl model "
        "push`, as in --model '{import: \"our_models:Net\"}' (in Python model={…})"
    )


def missing_scale_error(path: str, card: ModelCard) -> ConfigError:
    """Return the error for a result that does not say how its inputs were scaled."""
    data = card.version1 or Version1Data()
    if not data.name:
        trained_on_hint = "NAME (digits, mnist …), --trained-on NAME=PATH (the job's data.name and its files)"
    elif data.local:
        trained_on_hint = f"PATH (one node's files of {data.name}, since each had its own scale)"
    else:
        trained_on_hint = f"PATH (the files of data set {data.name})"
    return ConfigError(
        f"{path}: the scale of its inputs was never stored (format version 1). "
        f"Give it to `fogctl predict` or `fogctl model push`: --trained-on {trained_on_hint} or --scale '{{shift: "
        "[..], divide: [..]}'; in Python trained_on= or scale="
    )


def served_model(card: ModelCard, inputs: Inputs) -> tuple[ModelSpec, Inputs]:
    """Return the model that a result describes, and its inputs.

    A pretrained model includes its frozen base, even if the job trained only on the base's features. The spec of a
    model with a frozen base describes only what follows it, while the inputs are those of the base.
    """
    spec = resolve_model(card.model, inputs.shape, card.outputs)
    if (section := pretrained_of(card.model)) is None:
        partial_view = inputs.image and inputs.image.shape != inputs.shape  # it has some of the channels only
        return spec, replace(inputs, image=UNSET) if partial_view else inputs
    text: TextInput | UnsetType = UNSET
    if not section.pinned.image:  # `pinned` is the base model as fixed at submission, which takes images or text
        text = TextInput(section.max_tokens, inputs.text.column if inputs.text else "")
    full_spec = spec if is_numpy_model(card.model) else full_network_spec(section, spec.classes)
    image = section.pinned.image
    if image and inputs.image:  # the bits come from the data, and not from the base
        image = replace(image, bits=inputs.image.bits)
    return full_spec, replace(inputs, shape=section.raw_shape, image=image or UNSET, text=text)


def recorded_sound(inputs: Inputs) -> SoundInput | None:
    """Return how a WAV file becomes an example, or None unless the model was trained on whole clips of such files."""
    return inputs.sound if inputs.sound and inputs.shape == (1, inputs.sound.length) else None


def needs_float64(scale: Inputs | Scale) -> bool:
    """Whether unscaled examples with this scale lie too far from 0 to be given as float32."""
    columns = islice(zip(cycle(scale.shift), cycle(scale.divide)), max(len(scale.shift), len(scale.divide)))
    return any(abs(shift) / MAX_FLOAT32_OFFSET > abs(divisor) for shift, divisor in columns)


def without_vocabulary(card: ModelCard) -> ModelCard:
    """Return the card without the words of its categorical columns, so that it may be sent unencrypted."""
    return replace(card, inputs=card.inputs and with_vocabulary(card.inputs, None))


def card_for_exporter(card: ModelCard, node: str) -> ModelCard:
    """Return the card for the node that exports the model to ONNX, without the input scales of other nodes.

    One placeholder scale, which needs the same input dtype, stands in for theirs. A model over several sources keeps
    all scales, because they are part of its graph. The vocabulary is left out, because a job file is not encrypted.
    """
    card = without_vocabulary(card)
    if card.sources or not card.scales:
        return card
    placeholder_shift = 2 * MAX_FLOAT32_OFFSET if any(map(needs_float64, card.scales.values())) else 0.0
    scales = {"": Scale(shift=(placeholder_shift,), divide=(1.0,))}
    if node in card.scales:
        scales[node] = card.scales[node]
    return replace(card, scales=scales)


def class_names(card: ModelCard, inputs: Inputs) -> tuple[str, ...]:
    """Return the names of the classes in the order of the outputs. A regression has none."""
    class_count = (card.outputs or 0) if card.loss in ("cross_entropy", "boxes") else 0
    return inputs.classes or tuple(str(class_index) for class_index in range(class_count))


def output_names(card: ModelCard, inputs: Inputs, spec: ModelSpec) -> tuple[str, ...]:
    """Return the name of each class that the model has an output for. `model.classes` may exceed those of the data."""
    classes = class_names(replace(card, outputs=spec.classes), inputs)
    unused_numbers = (name for name in map(str, count(len(classes))) if name not in classes)
    return classes and (*classes, *islice(unused_numbers, max(0, spec.classes - len(classes))))


def anomaly_threshold(path: str, card: ModelCard, spec: ModelSpec) -> float | None:
    """Return the score above which an example is an anomaly, or None if the model does not detect anomalies.

    Raises:
        ConfigError: The job found no threshold, or the model does not go with the loss.
    """
    traits = traits_of(spec.name)
    if card.loss != "reconstruction":
        if traits.gives_distances:
            raise ConfigError(f"{path}: its model {spec.name} finds anomalies, but its loss is {card.loss}")
        return None
    if not traits.finds_anomalies:
        raise ConfigError(f"{path}: its loss is reconstruction, but its model {spec.name} is no autoencoder")
    if card.threshold is UNSET:
        raise ConfigError(
            f"{path} has no threshold, because no round of {card.job} was evaluated on held-out examples; "
            "train it again, see `fogctl docs anomalies`"
        )
    return card.threshold.score


def joint_spec(
    path: str,
    card: ModelCard,
    sources: Mapping[str, Inputs],
    weights: Mapping[str, Any],
    outline: OutlineFunction | None = None,
) -> JointSpec:
    """Return the spec of a model with one branch (its own first blocks) for each source, followed by shared blocks.

    A junction layer may combine the branches. The shared blocks are recognised by their tensors, which keep their
    ordinary names. A custom module needs `outline`, a function that finds its blocks, and the caller must then check
    the weights.

    Raises:
        ConfigError: The weights do not fit the model.
        Refused: The model is a custom module, and `outline` is missing.
    """
    model = {key: value for key, value in card.model.items() if key != "input_shape"}
    # The shared blocks come from a source that has no data set or model of its own.
    default_source = next((name for name, source in card.sources.items() if not (source.data or source.model)), "")
    if not default_source:
        raise ConfigError(f"{path}: each of its sources has a separate model, so the shared blocks are unknown")
    full_spec = resolve_model(model, sources[default_source].shape, card.outputs)
    check_no_side_heads(full_spec)  # classifiers for early exits are not supported with several sources
    if full_spec.factory:
        if outline is None:
            raise Refused(f"model {full_spec.factory} is a custom module, which only a node with torch can export")
        full_spec = outline(full_spec)
    stored_blocks = {name.partition(".")[0] for name in weights}
    stored_block_indices = (
        index
        for index, block in enumerate(full_spec.block_names)
        if any(name.startswith(f"{block}.") for name in weights)
    )
    first_shared_block = max(1, next(stored_block_indices, 0))
    branches = (
        branch_spec(View(model=source.model), model, full_spec, sources[name].shape, first_shared_block)
        for name, source in card.sources.items()
    )
    spec = JointSpec(tuple(branches), full_spec, first_shared_block, junction="junction" in stored_blocks)
    if full_spec.factory and outline is not None:
        return spec.with_branch_outlines(outline)
    check_shapes(path, full_spec, spec.parameter_shapes(), weights)
    return spec


def check_no_missing_blocks(path: str, card: ModelCard, spec: ModelSpec, weights: Mapping[str, Any]) -> None:
    """Raise ConfigError if a result of format version 1 lacks blocks of a built-in model."""
    if not card.version1 or spec.factory:
        return
    if missing_blocks := sorted({name.split(".")[0] for name in spec.parameter_shapes().keys() - weights.keys()}):
        raise ConfigError(
            f"{path} lacks blocks of model {spec.name}: {', '.join(missing_blocks)}. "
            "With method.layers each node had its own, which a result of format version 1 does not hold; "
            "a new job can begin with the shared blocks (model.weights)"
        )


def check_shapes(path: str, spec: ModelSpec, shapes: Mapping[str, Shape], weights: Mapping[str, Any]) -> None:
    """Raise ConfigError unless the file has exactly the tensors of its model."""
    if missing_blocks := sorted({name.split(".")[0] for name in shapes.keys() - weights.keys()}):
        raise ConfigError(
            f"{path} lacks blocks of model {spec.name}: {', '.join(missing_blocks)}; each node has its own; "
            f"{PERSONALISED_MODEL_HINT}"
        )
    for name in sorted(weights):
        if (shape := tuple(weights[name].shape)) != shapes.get(name):
            raise ConfigError(
                f"{path}: its weights do not fit model {spec.name} here: {name} is "
                f"{shape}, the model has {shapes.get(name, 'none')}"
            )


def source_inputs(path: str, card: ModelCard, inputs: Inputs, node: str) -> dict[str, Inputs]:
    """Return the inputs of each source, by name, for a model over several sources.

    All sources use the scale of `node`. If `node` is empty, each uses the scale of its own node.
    """
    inputs_by_source = {}
    for name, source in card.sources.items():
        if (dataset_inputs := inputs.for_dataset(source.data)) is None:
            raise ConfigError(f"{path}: its source {name} sees {source.data}, which the file does not describe")
        view = View(channels=list(source.channels))
        full_inputs = node_inputs(path, card, dataset_inputs, node or source.node)
        if mismatch := view.mismatch_reason(full_inputs.shape):
            raise ConfigError(f"{path}: its source {name} sees {mismatch}")
        inputs_by_source[name] = view.inputs(full_inputs)
    return inputs_by_source


def node_inputs(path: str, card: ModelCard, inputs: Inputs, node: str) -> Inputs:
    """Return the inputs with this node's scale, if the job scaled each node's data separately.

    Raises:
        ConfigError: The node has no scale, or the scale does not fit the examples.
    """
    if card.scale == "per_node":
        if node not in card.scales:
            known_nodes = ", ".join(card.scales) or "none"
            raise ConfigError(
                f"each node of {card.job} scaled its data separately (data.scale: per_node): "
                f"name the node whose scale to use; known: {known_nodes}"
            )
        inputs = replace(inputs, shift=card.scales[node].shift, divide=card.scales[node].divide)
    if not min(inputs.shape, default=0):
        raise ConfigError(f"{path}: its examples have shape {inputs.shape}, which holds no values")
    scale_fits = {len(inputs.shift), len(inputs.divide)} <= {1, inputs.shape[0]}
    if not scale_fits or not _columns_fit(inputs):
        raise ConfigError(f"{path}: its scale or its columns are not those of examples of shape {inputs.shape}")
    if 0 in inputs.divide:
        raise ConfigError(f"{path}: its scale divides by 0")
    return inputs


def _columns_fit(inputs: Inputs) -> bool:
    if inputs.columns is UNSET:
        return len(inputs.features) in (0, 1, inputs.shape[0])
    names_match = tuple(column.name for column in inputs.columns) == inputs.features
    words_are_distinct = all(
        0 < len(set(column.words)) == len(column.words) for column in inputs.columns if column.kind == "word"
    )
    return names_match and words_are_distinct and inputs.shape == (sum(column.width for column in inputs.columns),)
