"""The model that the card of a result describes, checked against its tensors. Torch-free.

A card may come from anybody. `path` names the result in errors; weights are tensors or arrays by name.
"""

from __future__ import annotations

from collections.abc import Mapping
from itertools import cycle, islice
from pathlib import Path
from typing import Any, Final

import msgspec
from msgspec.structs import replace

from fog_common.errors import ConfigError, WireError
from fog_common.wire import tensors
from fog_common.wire.api.jobs import CARD, ModelCard
from fog_common.wire.inputs import Inputs, Scale
from fog_common.wire.own_models import overlaid
from fog_learning.data.scaling import AS_STORED
from fog_learning.job.sections import JobFile
from fog_learning.job.views import View
from fog_learning.methods import method_of
from fog_learning.models import resolve_model
from fog_learning.models.layers import Shape
from fog_learning.models.sources import JointSpec, branch, check_ours
from fog_learning.models.spec import ModelSpec

OWN_HINT: Final = "take JOB.nodes/NODE.safetensors of `fogctl job result` (--node NODE); `fogctl model push` puts it into the registry"
LARGEST_OFFSET: Final = 32.0
"""In deviations. Here float32 rounds a raw value by up to 2e-6 deviations, which a model may amplify 50 times before its answer is off by 1e-4."""


def job_card(name: str, job: JobFile, outputs: int | None, inputs: Inputs | None) -> ModelCard:
    """The card of a job's model as far as each of its nodes knows it. inputs: of the job's data set; without one the model takes values as they are."""
    if "registry" not in job.model and not method_of(job).reads_data:
        plain = Inputs(tuple(job.model["input_shape"]), AS_STORED.shift, AS_STORED.divide)
        return ModelCard(job=name, model=job.model, outputs=job.model["classes"], inputs=plain, scale="none")
    return ModelCard(
        job=name,
        model=job.model,
        outputs=outputs,
        inputs=inputs and job.data.view(job.data.plain).inputs(inputs),
        scale=job.data.scale if isinstance(job.data.scale, str) else "given",
        label=job.data.label,
        loss=job.loss,
    )


def own_file(card: ModelCard, node: str, model: dict[str, Any], own: tensors.Buffer, shared: tensors.Buffer | None) -> bytes:
    """The file of a node's whole model, with that node's scale. card: of the job; model: the node's section. WireError without tensors."""
    scale, card = card.scales.get(node), replace(card, model=model, owner=node, scales={})
    if card.scale == "per_node" and card.inputs is not None and scale is not None:
        card = replace(card, scale="given", inputs=replace(card.inputs, shift=scale.shift, divide=scale.divide))
    return bytes(tensors.pack(overlaid(own, shared), {CARD: msgspec.json.encode(card).decode()}))


def own_path(result: Path, node: str) -> Path:
    """The file of a node's own model beside JOB.safetensors."""
    return result.with_suffix(".nodes") / f"{node}.safetensors"


def read_card(path: str, content: tensors.Buffer, card: ModelCard | None = None) -> tuple[ModelCard, Inputs]:
    """The card of a result, and its inputs. card: replaces that of the file. ConfigError unless the bytes are a whole result of a job with data."""
    try:
        tensors.unpack(content)
        if card is None:
            text = tensors.metadata(content).get(CARD)
            if text is None:
                raise ConfigError(f"{path} does not describe its model; `fogctl job result JOB` writes files that do")
            card = msgspec.json.decode(text, type=ModelCard)
    except (msgspec.MsgspecError, RecursionError, UnicodeError) as error:
        raise ConfigError(f"{path} describes its model as another version of foglearn does: {error}") from None
    except WireError:
        raise ConfigError(f"{path} is not the result of a job, or not all of it; give JOB.safetensors as `fogctl job result` wrote it") from None
    if card.inputs is None:
        raise ConfigError(f"{path}: its job had no data, so the shape of its inputs is unknown")
    return card, card.inputs


def needs_float64(scale: Inputs | Scale) -> bool:
    """Whether raw rows of this scale lie too far from 0 for float32."""
    columns = islice(zip(cycle(scale.shift), cycle(scale.divide)), max(len(scale.shift), len(scale.divide)))
    return any(abs(shift) / LARGEST_OFFSET > abs(divide) for shift, divide in columns)


def card_for(card: ModelCard, node: str) -> ModelCard:
    """The card as a node that exports the model gets it: one made-up scale, which needs the same type of input, stands for those of the others.

    A model over several sources keeps all scales, since they are a part of its graph.
    """
    if card.sources or not card.scales:
        return card
    others = Scale((2 * LARGEST_OFFSET if any(map(needs_float64, card.scales.values())) else 0.0,), (1.0,))
    return replace(card, scales={"": others} | {name: scale for name, scale in card.scales.items() if name == node})


def class_names(card: ModelCard, inputs: Inputs) -> tuple[str, ...]:
    """Names of the classes, in the order of the outputs; () for a regression."""
    return inputs.classes or tuple(str(number) for number in range(card.outputs or 0 if card.loss == "cross_entropy" else 0))


def joint_spec(path: str, card: ModelCard, sources: Mapping[str, Inputs], weights: Mapping[str, Any]) -> JointSpec:
    """The model over several sources. Blocks whose tensors have their usual names are shared. ConfigError unless the weights fit."""
    model = {key: value for key, value in card.model.items() if key != "input_shape"}
    plain = next((name for name, source in card.sources.items() if not (source.data or source.model)), "")
    if not plain:
        raise ConfigError(f"{path}: each of its sources has a model of its own, so the shared blocks are unknown")
    whole = resolve_model(model, sources[plain].shape, card.outputs)
    check_ours(whole)
    there = {name.partition(".")[0] for name in weights}
    first = max(1, next((at for at, name in enumerate(whole.block_names) if name in there), 0))
    branches = (branch(View(model=source.model), model, whole, sources[name].shape, first) for name, source in card.sources.items())
    spec = JointSpec(tuple(branches), whole, first, junction="junction" in there)
    check_shapes(path, whole, spec.parameter_shapes(), weights)
    return spec


def check_shapes(path: str, spec: ModelSpec, shapes: Mapping[str, Shape], weights: Mapping[str, Any]) -> None:
    """ConfigError unless the file has exactly the tensors of its model."""
    if lacking := sorted({name.split(".")[0] for name in shapes.keys() - weights.keys()}):
        raise ConfigError(f"{path} lacks blocks of model {spec.name}: {', '.join(lacking)}; each node has its own; {OWN_HINT}")
    there = {name: tuple(tensor.shape) for name, tensor in weights.items()}
    if wrong := next((name for name in sorted(there) if there[name] != shapes.get(name)), None):
        raise ConfigError(
            f"{path}: its weights do not fit model {spec.name} here: {wrong} is {there[wrong]}, the model has {shapes.get(wrong, 'none')}"
        )


def source_inputs(path: str, card: ModelCard, inputs: Inputs, node: str) -> dict[str, Inputs]:
    """By name: inputs of each source of a model over several. node: whose scale they have; '': each that of its own node."""
    seen = {}
    for name, source in card.sources.items():
        if (own := inputs.of(source.data)) is None:
            raise ConfigError(f"{path}: its source {name} sees {source.data}, which the file does not describe")
        view, whole = View(channels=list(source.channels)), node_inputs(path, card, own, node or source.node)
        if lack := view.misfit(whole.shape):
            raise ConfigError(f"{path}: its source {name} sees {lack}")
        seen[name] = view.inputs(whole)
    return seen


def node_inputs(path: str, card: ModelCard, inputs: Inputs, node: str) -> Inputs:
    """With the scale of that node, if each had its own. ConfigError for a node without one, and for a scale that does not fit the rows."""
    if card.scale == "per_node":
        if node not in card.scales:
            known = ", ".join(card.scales) or "none"
            raise ConfigError(f"each node of {card.job} scaled its rows in its own way (data.scale: per_node): say whose they are; known: {known}")
        inputs = replace(inputs, shift=card.scales[node].shift, divide=card.scales[node].divide)
    if not min(inputs.shape, default=0):
        raise ConfigError(f"{path}: its examples have shape {inputs.shape}, which holds no values")
    if {len(inputs.shift), len(inputs.divide), len(inputs.features) or 1} - {1, inputs.shape[0]}:
        raise ConfigError(f"{path}: its scale or its columns are not those of examples of shape {inputs.shape}")
    if 0 in inputs.divide:
        raise ConfigError(f"{path}: its scale divides by 0")
    return inputs
