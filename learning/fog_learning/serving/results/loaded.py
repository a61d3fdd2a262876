"""Loads a result as a torch module that takes raw, unscaled rows. A user's code runs only if the caller allows it."""

from __future__ import annotations

import os
from collections.abc import Collection, Mapping
from itertools import accumulate
from math import log
from pathlib import Path
from typing import Any

import numpy as np
import torch
from msgspec import UNSET
from torch import Tensor, nn

from fog_common.errors import ConfigError, Refused, WireError
from fog_common.wire.api.jobs import ModelCard
from fog_common.wire.data.anomalies import (
    ANOMALY_OUTPUT,
    BOX_OUTPUT,
    PATCH_SCORES_OUTPUT,
    PATCHES_BOX_OUTPUT,
    SCORE_OUTPUT,
)
from fog_common.wire.data.conventions import TableConventions
from fog_common.wire.data.inputs import InputColumn, Inputs
from fog_common.wire.data.media import SoundInput
from fog_common.wire.files.modules import ShippedModule
from fog_common.wire.tensors import Buffer
from fog_learning.core.model_card import (
    PERSONALISED_MODEL_HINT,
    anomaly_threshold,
    check_no_missing_blocks,
    check_shapes,
    class_names,
    joint_spec,
    node_inputs,
    output_names,
    recorded_sound,
    result_metadata,
    served_model,
    source_inputs,
)
from fog_learning.core.torch_weights import Weights, as_arrays, as_weights, decode
from fog_learning.data.images.pixels import BadImage, Region, decode_photo
from fog_learning.data.requests.dataframes import encode_dataframe
from fog_learning.data.requests.served_columns import unnamed_values_problem
from fog_learning.data.sound import BadSound, decode_sound
from fog_learning.data.tokens import TextTokenizer
from fog_learning.job.base_weights import local_name
from fog_learning.job.model_traits import models_where, traits_of
from fog_learning.job.pretrained import Pretrained, frozen_base_of, pretrained_of
from fog_learning.models import is_factory_allowed
from fog_learning.models.anomalies import anomaly_scores
from fog_learning.models.baseline import BASELINES_TENSOR, THRESHOLD_SCORE, read_baselines
from fog_learning.models.build import build_module
from fog_learning.models.frozen import frozen_names, trainable_names
from fog_learning.models.joint import build_joint_network, match_stored_constants, with_block_outline
from fog_learning.models.layers import Shape
from fog_learning.models.module_blocks import nested_blocks
from fog_learning.models.photo_baseline import PHOTO_BASELINES_TENSOR, SCORED_PATCHES, read_photo_baselines
from fog_learning.models.pretrained.base_file import find_base, read_description
from fog_learning.models.pretrained.specs import is_full_pretrained_network, with_weight_files
from fog_learning.models.spec import ModelSpec
from fog_learning.models.sums import WORST_PATCHES
from fog_learning.models.unknown import unknown_shapes, with_unknown
from fog_learning.models.user_code import is_module_trusted, trust_module
from fog_learning.models.worst_region import worst_region_boxes
from fog_learning.serving.inference.boxes import boxes_in_photos
from fog_learning.serving.inference.media import read_sound_file
from fog_learning.serving.results.baseline_module import BaselineModule, PhotoBaselineModule
from fog_learning.serving.results.result_file import SuppliedDetails, check_replaceable, read_result
from fog_learning.serving.results.unknown_module import WithUnknown
from fog_learning.training.backends.base_weights import candidate_paths, load_weights, merge_stored_weights
from fog_learning.training.backends.frozen import FrozenBase


class Scaling(nn.Module):
    """Scales raw rows of shape (B, *shape) into the model's inputs, in the model's dtype."""

    shift: Tensor
    divide: Tensor

    def __init__(self, inputs: Inputs, dtype: torch.dtype) -> None:
        super().__init__()
        self.shape = inputs.shape
        self.dtype = dtype
        broadcast_shape = (-1, *(1,) * (len(inputs.shape) - 1))
        for name, values in (("shift", inputs.shift), ("divide", inputs.divide)):
            self.register_buffer(name, torch.tensor(values, dtype=torch.float64).reshape(broadcast_shape))

    def forward(self, rows: Tensor) -> Tensor:
        """Scale the rows. Raises ValueError if they have another shape."""
        _check_row_shape(rows, self.shape)
        return rows.to(torch.float64).sub(self.shift).div_(self.divide).to(self.dtype)


class BaseFeatures(nn.Module):
    """Takes the place of `Scaling` if a frozen base computes the features. No gradient passes through it."""

    def __init__(self, section: Pretrained, files: Mapping[str, str], dtype: torch.dtype) -> None:
        from fog_learning.models.pretrained.base_session import BaseSession

        super().__init__()
        self.shape = section.raw_shape
        self.grid = section.pinned.grid or ()
        self.dtype = dtype
        self._session = BaseSession(section, files)

    def forward(self, rows: Tensor) -> Tensor:
        _check_row_shape(rows, self.shape)
        return torch.from_numpy(self._session.features(rows.numpy(force=True))).to(rows.device, self.dtype)


def _check_row_shape(rows: Tensor, shape: Shape) -> None:
    if tuple(rows.shape[1:]) != shape:
        raise ValueError(f"the model takes rows of shape {shape}, these have {tuple(rows.shape[1:])}")


class SourceScaling(nn.Module):
    """Scales the rows of a model with several sources (input branches, such as one per camera).

    `sources` gives each source's inputs by name. A source's position in it is its slot.
    """

    def __init__(self, card: ModelCard, shape: Shape, sources: Mapping[str, Inputs], dtype: torch.dtype) -> None:
        super().__init__()
        self.shape = shape
        self.names = tuple(sources)
        self.alike = not any(source.data for source in card.sources.values())
        """Whether all sources read the same data set."""
        self.channels = {name: list(source.channels) for name, source in card.sources.items()}
        self.each = nn.ModuleList(Scaling(inputs, dtype) for inputs in sources.values())
        """The scaling of each source, by slot."""

    def forward(self, rows: Tensor | Mapping[str, Tensor]) -> dict[int, Tensor]:
        """Return the scaled inputs by slot. Raises ValueError as `LoadedModel.forward` does.

        `rows` is either a mapping by source name, or one tensor from which each source takes its channels.
        """
        if isinstance(rows, Tensor):
            if not self.alike:
                raise ValueError(
                    f"the sources have different kinds of data, so give each its own input: {', '.join(self.names)}"
                )
            _check_row_shape(rows, self.shape)
            rows = {name: rows[:, channels] if channels else rows for name, channels in self.channels.items()}
        if unknown := [name for name in rows if name not in self.names]:
            raise ValueError(f"the model has no source {unknown[0]!r}; it has {', '.join(self.names)}")
        if not rows:
            raise ValueError(f"give the input of at least one source: {', '.join(self.names)}")
        if len({len(source_rows) for source_rows in rows.values()}) != 1:
            row_counts = ", ".join(f"{name}: {len(source_rows)}" for name, source_rows in rows.items())
            raise ValueError(f"the sources need the same number of rows ({row_counts})")
        return {slot: self.each[slot](rows[name]) for slot, name in enumerate(self.names) if name in rows}


def _decode_recordings(files: list[str | bytes | Path], sound: SoundInput) -> list[Tensor]:
    rows = []
    for index, file in enumerate(files):
        try:
            content = file if isinstance(file, bytes) else read_sound_file(Path(file))
            rows.append(torch.from_numpy(decode_sound(content, sound))[:, None])
        except BadSound as error:
            raise ValueError(f"recording {index + 1 if isinstance(file, bytes) else file} {error}") from None
    return rows


class LoadedModel(nn.Module):
    """The trained model of a job, in evaluation mode.

    It takes raw rows of shape (B, *shape), and returns (B, outputs) scores, or regression targets in their original
    unit. An anomaly detector returns (B,) scores; see `is_anomaly` and `locate`.

    A model with several sources takes one tensor that all of them read, or rows by source, as in {"camera-1": (B,
    *shape of camera-1)}. The features of a source that is left out count as 0.

    A model trained on a table also takes raw columns by name, in a dict or a DataFrame. If it has `columns`, a tensor
    must hold rows that are already encoded. A model trained on image or WAV files also takes a list of their paths or
    contents, and a text model takes a list of texts.
    """

    target_shift: Tensor
    target_divide: Tensor

    def __init__(
        self, model: nn.Module, card: ModelCard, inputs: Inputs, sources: Mapping[str, Inputs], dtype: torch.dtype
    ) -> None:
        super().__init__()
        self.model = model
        self.card = card
        self.inputs = inputs
        self.scaling: nn.Module = (
            SourceScaling(card, inputs.shape, sources, dtype) if sources else Scaling(inputs, dtype)
        )
        self.shape = inputs.shape
        self.features = inputs.features
        """Names of the columns, in the order in which the model takes them; () for arrays and images."""
        self.columns = inputs.columns or ()
        """How each of `features` is encoded as numbers, all of which `shape` counts. Empty for plain numbers."""
        self.conventions = inputs.conventions or TableConventions()
        """How the training tables wrote times and missing values."""
        self.missing_numbers = self.conventions.missing_numbers
        """The numbers that stand for a missing value."""
        self.needs_names = bool(inputs.needs_names) and not sources
        """Whether a tensor is refused, because the order of its columns is in doubt. Clear it to vouch for that."""
        self.sources = dict(sources)
        """The inputs of each source by name. Empty if the model has no sources."""
        self.classes = class_names(card, inputs)
        """Names of the classes, in the order of the outputs; () for a regression."""
        self.image = inputs.image or None
        self.text = inputs.text or None
        """How image files or texts become rows; None for a model that takes none."""
        self.sound = recorded_sound(inputs)
        """How WAV files become rows; None for a model that takes none."""
        self.tokenizer: TextTokenizer | None = None
        self.threshold: float | None = None
        """The score above which an example is an anomaly; None unless the model finds anomalies."""
        for name, values in (("target_shift", inputs.target_shift), ("target_divide", inputs.target_divide)):
            self.register_buffer(name, torch.tensor(values, dtype=torch.float64))

    def forward(self, rows: Tensor | Mapping[str, Any] | list[Any]) -> Tensor:
        """Run the model.

        Raises:
            ValueError: The rows have another shape, a source is unknown, no source is given, the sources differ in
                their numbers of rows, or a column or value does not fit.
        """
        if (self.image or self.text or self.sound) and not self.sources and not isinstance(rows, Tensor):
            if self.text and hasattr(rows, "keys") and self.text.column in rows.keys():  # noqa: SIM118
                rows = rows[self.text.column]  # type: ignore[call-overload]
            examples, _ = self._encode_examples(rows)
            answers = self.forward(torch.cat(examples)).split([*map(len, examples)])
            return torch.stack([*map(self._join_pieces, answers)])
        if not (self.sources or isinstance(rows, Tensor)):
            if not (self.features and len(self.shape) == 1 and hasattr(rows, "keys")):
                raise ValueError("the model has no sources; give it a tensor of rows")
            columns = self.columns or tuple(map(InputColumn, self.features))
            rows = torch.from_numpy(encode_dataframe(columns, rows, self.conventions)).to(self.target_shift.device)
        elif self.columns and isinstance(rows, Tensor) and tuple(rows.shape[1:]) != self.shape:
            raise ValueError(
                f"the model takes its columns by name, in a dict or a DataFrame: {', '.join(self.features)}"
            )
        elif self.features and isinstance(rows, Tensor) and tuple(rows.shape[1:]) == self.shape:
            if self.needs_names and not _is_being_traced():
                raise ValueError(unnamed_values_problem(self.features))
            rows = self._fill_marked_values(rows)
        if isinstance(self.model, BaselineModule) and isinstance(rows, Tensor):
            return self.model.forward(rows)
        x = self.scaling(rows)
        outputs: Tensor = self.model(x)
        if self.threshold is not None:
            gives_distances = traits_of(self.card.model.get("name")).gives_distances
            return self._distance_scores(outputs) if gives_distances else anomaly_scores(outputs, x)
        if not len(self.target_shift):
            return outputs
        # Undo the scaling of a regression's targets. The reshape is for a module that returns (B,).
        return outputs.reshape(len(outputs), len(self.target_shift)) * self.target_divide + self.target_shift

    def _join_pieces(self, outputs: Tensor) -> Tensor:
        """Give one answer for the pieces of a long recording or text, as `fog_learning.serving.inference.pieces` does."""
        if len(outputs) == 1 or self.threshold is not None:
            return outputs.amax(0)
        return outputs.log_softmax(1).logsumexp(0) - log(len(outputs)) if self.classes else outputs.mean(0)

    def _distance_scores(self, distances: Tensor) -> Tensor:
        worst = SCORED_PATCHES if isinstance(self.model, PhotoBaselineModule) else WORST_PATCHES
        return distances.topk(min(worst, distances.shape[1])).values.mean(1)

    def _fill_marked_values(self, rows: Tensor) -> Tensor:
        """Replace the job's marks of a missing value, such as -9999. Raises ValueError if a column has no fill."""
        if not self.missing_numbers or _is_being_traced():
            return rows
        wide_rows = rows.to(torch.float64)
        is_marked = torch.isin(wide_rows, wide_rows.new_tensor(self.missing_numbers))
        if not is_marked.any():
            return rows
        wide_rows = wide_rows.clone()
        position = 0
        for column in self.columns or map(InputColumn, self.features):
            if column.kind in ("number", "boolean") and is_marked[:, position].any():
                if column.fill is None:
                    raise ValueError(
                        f"column {column.name} holds one of the job's marks of a missing value, "
                        "and the model has nothing to fill in (data.missing)"
                    )
                wide_rows[:, position].masked_fill_(is_marked[:, position], column.fill)
            position += column.width
        return wide_rows

    def _encode_examples(self, given: Any) -> tuple[list[Tensor], list[Region]]:
        """Return the rows of each of one or several files or texts, and the part of each image that its row shows."""
        examples: list[Any] = [given] if isinstance(given, str | bytes | Path) else list(given)
        device = self.target_shift.device
        if self.tokenizer is not None and all(isinstance(example, str) for example in examples):
            return [torch.from_numpy(self.tokenizer(text)).to(device) for text in examples], []
        are_files = all(isinstance(example, str | bytes | Path) for example in examples)
        if self.sound is not None and are_files:
            return [clips.to(device) for clips in _decode_recordings(examples, self.sound)], []
        if self.image is None or not are_files:
            files = f"paths or contents of {'WAV' if self.sound else 'image'} files"
            raise ValueError(f"the model takes a tensor of rows, or a list of {'texts' if self.text else files}")
        rows = torch.empty(len(examples), *self.image.shape, dtype=torch.uint8)
        seen = []
        for index, example in enumerate(examples):
            try:
                file = example if isinstance(example, bytes) else Path(example)
                pixels, framing = decode_photo(file, self.image)
            except BadImage as error:
                raise ValueError(f"image {index + 1 if isinstance(example, bytes) else example} {error}") from None
            rows[index] = torch.tensor(pixels)
            seen.append(framing.seen)
        return [*rows.to(device).split(1)], seen

    def locate(self, photos: Tensor | list[Any]) -> dict[str, Tensor]:
        """Return the outputs that the served model gives, which also say where in each photo the anomaly is.

        They are `score`, `anomaly`, `box` (left, top, right and bottom in fractions of the photo), `patch_scores`, and
        `patches_box`, which is the part of the photo that the patches cover.

        Raises:
            ValueError: The model does not judge the patches of photos, or a photo does not fit.
        """
        if not (isinstance(self.scaling, BaseFeatures) and self.scaling.grid):
            models = models_where(lambda traits: traits.finds_anomalies and traits.reads_patches)
            raise ValueError(
                f"the model cannot say where an anomaly is; that takes {models} with a model.source for photos"
            )
        rows, seen = (
            ([photos], [(0.0, 0.0, 1.0, 1.0)] * len(photos))
            if isinstance(photos, Tensor)
            else self._encode_examples(photos)
        )
        distances = self.model(self.scaling(torch.cat(rows))).detach()
        scores = self._distance_scores(distances)
        patch_scores = distances.reshape(-1, *self.scaling.grid)
        boxes = boxes_in_photos(worst_region_boxes(patch_scores.numpy(force=True)), seen).clip(0, 1)
        return {
            SCORE_OUTPUT: scores,
            ANOMALY_OUTPUT: self.is_anomaly(scores),
            BOX_OUTPUT: scores.new_tensor(boxes),
            PATCH_SCORES_OUTPUT: patch_scores,
            PATCHES_BOX_OUTPUT: scores.new_tensor(np.array(seen)),
        }

    def is_anomaly(self, scores: Tensor) -> Tensor:
        """Return a (B,) bool tensor that is true where a score is above the threshold or is NaN.

        Raises:
            ValueError: The model does not find anomalies, or the scores have more than one axis.
        """
        if self.threshold is None:
            raise ValueError("the model does not find anomalies; that takes a job with `loss: reconstruction`")
        if scores.dim() > 1:
            raise ValueError(
                f"expected the scores that the model gives, one for each example, got shape {tuple(scores.shape)}"
            )
        return ~(scores <= self.threshold)

    def save(self, path: str | Path) -> None:
        """Write the current weights and the model card to a file that `load` can read.

        Raises:
            OSError: The file cannot be written.
            FormatError: The path holds a result of an unknown format version.
        """
        check_replaceable(Path(path))
        Path(path).write_bytes(as_arrays(self.model.state_dict()).encode(result_metadata(self.card)))


def _is_being_traced() -> bool:
    """Whether torch is recording a graph, which cannot branch on values."""
    return bool(torch.jit.is_tracing() or torch.compiler.is_compiling())


def load(
    path: str | Path,
    node: str = "",
    allow_models: Collection[str] = (),
    supplied: SuppliedDetails = SuppliedDetails(),
    files: Mapping[str, str] | None = None,
) -> LoadedModel:
    """Load the model in JOB.safetensors.

    Args:
        path: The result file.
        node: The node whose personalised model (JOB.nodes/NODE.safetensors) to load, if the job has those. Otherwise
            the node whose scale to use, with `data.scale: per_node`. If it is empty, each of several sources uses the
            scale of its own node.
        allow_models: The code that the file may use as its model, as "pkg.mod" or "pkg.mod:Factory", or as "FILE.py"
            with the code of a Python module that was shipped to the nodes with the job, which then stays allowed in
            this process. That code runs here, with arguments from the file.
        supplied: The details that a result of format version 1 lacks.
        files: Weight files by name, for `with_frozen_base`.

    Raises:
        ConfigError: The file is missing or is not a result, the node has no scale, or a custom module cannot be
            imported here.
        Refused: The module is not allowed.
    """
    files = files or {}
    file, content, card = read_result(Path(path), node, supplied)
    path, inputs = str(file), card.inputs
    assert inputs is not None
    try:
        weights = decode(content)
    except WireError as error:
        raise ConfigError(f"{path} is not the result of a job: {error}") from None
    if traits_of(card.model.get("name")).learns_machines:
        return _load_baselines(path, content, card, inputs, node, files)
    dtype = _dtype(weights)
    sources = source_inputs(path, card, inputs, node)
    threshold = None
    if sources:
        module = build_joint_module(path, card, sources, weights, dtype, allow_models)
    else:
        # The architecture and inputs of the whole model, including a pretrained base that the job did not train.
        spec, inputs = served_model(card, inputs)
        spec = with_weight_files(spec, files)
        check_no_missing_blocks(path, card, spec, weights)
        threshold = anomaly_threshold(path, card, spec)
        weights = with_frozen_base(path, card, spec, weights, allow_models, files)
        if shapes := unknown_shapes(card.model, spec):
            check_shapes(path, spec, spec.parameter_shapes() | shapes, weights)
            head = build_module(spec, seed=0, dtype=dtype).get_submodule("head")
            module = WithUnknown(head, shapes, output_names(card, inputs, spec))
        else:
            module = build_checked_module(path, spec, weights, dtype, allow_models)
        inputs = node_inputs(path, card, inputs, node)
    module.load_state_dict(weights)
    model = LoadedModel(module, card, inputs, sources, dtype).eval()
    model.threshold = threshold
    if isinstance(module, WithUnknown):
        model.classes = with_unknown(output_names(card, inputs, spec))
    if (frozen_base := frozen_base_of(card.model)) is not None:
        model.scaling = BaseFeatures(frozen_base, files, dtype)
    # A text model takes its tokenizer from the file of the pretrained model on which it is based.
    if model.text and (section := pretrained_of(card.model)) is not None:
        description = read_description(find_base(section, files), section.source)
        model.tokenizer = TextTokenizer(description.tokenizer, section.max_tokens)
    return model


def _load_baselines(
    path: str, content: Buffer, card: ModelCard, inputs: Inputs, machine: str, files: Mapping[str, str]
) -> LoadedModel:
    weights = decode(content)
    if (base := frozen_base_of(card.model)) is None:
        scorer = BaselineModule(read_baselines(path, content, inputs), weights[BASELINES_TENSOR], inputs, machine)
        model = LoadedModel(scorer, card, inputs, {}, torch.float64)
    else:
        spec, inputs = served_model(card, inputs)
        baselines = read_photo_baselines(path, content, spec.input_shape)
        module = PhotoBaselineModule(baselines, weights[PHOTO_BASELINES_TENSOR], machine)
        model = LoadedModel(module, card, inputs, {}, torch.float64)
        model.scaling = BaseFeatures(base, files, torch.float64)
    model.threshold = THRESHOLD_SCORE
    return model.eval()


def _dtype(weights: Weights) -> torch.dtype:
    return next((tensor.dtype for tensor in weights.values() if tensor.is_floating_point()), torch.float32)


def with_frozen_base(
    path: str,
    card: ModelCard,
    spec: ModelSpec,
    weights: Weights,
    allow_models: Collection[str],
    files: Mapping[str, str],
) -> Weights:
    """Add the frozen base, the tensors that training never changes, to a result that lacks nothing else.

    With `method.layers`, a job shares only some blocks (top-level submodules), and its result holds only those.

    Args:
        path: The name of the result in errors.
        allow_models: The code that may run, as in `load`.
        files: Weight files by name. `model.weights` is looked up here before $FOGLEARN_DATA.

    Returns:
        The full weights. The given ones come back unchanged if they lack nothing, or lack something that each node
            trained locally.

    Raises:
        ConfigError: The module cannot be built, the file of `model.weights` is missing, or the base differs from the
            job's.
        Refused: The module is not allowed.
    """
    # Only a user's own model (`factory`) has such a base. `inputs.frozen` is its digest, and `seed` recreates it.
    if not (spec.factory and card.inputs is not None and card.inputs.frozen and card.seed is not UNSET):
        return weights
    module = _build_if_allowed(path, spec, _dtype(weights), allow_models, card.seed)
    initial_weights = Weights({name: tensor.clone() for name, tensor in module.state_dict().items()})
    missing = initial_weights.keys() - weights.keys()
    if not missing or missing & trainable_names(module):
        return weights
    if name := card.model.get("weights"):
        if not any(candidate.is_file() for candidate in candidate_paths(name, files, os.environ)):
            raise ConfigError(
                f"{path} lacks its frozen base, which is in model.weights {name}; "
                f"put that file at $FOGLEARN_DATA/{local_name(name)}.safetensors, or name it: in Python "
                f"weights={{{local_name(name)!r}: PATH}}, on a node under `weights:` in the agent's configuration"
            )
        initial_weights = as_weights(
            merge_stored_weights(
                name,
                load_weights(name, files, os.environ),
                as_arrays(initial_weights),
                spec.name,
                initial_weights.keys() - trainable_names(module),
            )
        )
    frozen = frozen_names(module, spec.input_shape, initial_weights)
    if not missing <= frozen:  # the rest are running statistics, which differ between the nodes
        return weights
    if (digest := FrozenBase(as_arrays(initial_weights), frozen).digest) != card.inputs.frozen:
        raise ConfigError(
            f"{path} was trained on the frozen base {card.inputs.frozen}, but model {spec.name} has {digest} here; "
            f"use the job's module, model.weights and version of torch, or {PERSONALISED_MODEL_HINT}"
        )
    return Weights({name: initial_weights[name] for name in missing} | weights)


def build_checked_module(
    path: str, spec: ModelSpec, weights: Weights, dtype: torch.dtype, allow_models: Collection[str]
) -> nn.Module:
    """Build the module, and check that the result's weights fit it. See `load` for the arguments and errors."""
    # `factory` names a user's code. A built-in model has none, and is checked before memory is allocated for it.
    if not spec.factory:
        check_shapes(path, spec, spec.parameter_shapes(), weights)
    module = _build_if_allowed(path, spec, dtype, allow_models)
    if spec.factory:
        check_shapes(path, spec, _state_shapes(module), weights)
    return module


def build_joint_module(
    path: str,
    card: ModelCard,
    sources: Mapping[str, Inputs],
    weights: Weights,
    dtype: torch.dtype,
    allow_models: Collection[str],
) -> nn.Module:
    """Build and check the module that joins the branches of several sources. `sources` comes from `source_inputs`."""

    def add_block_outline(model_spec: ModelSpec) -> ModelSpec:
        module = _build_if_allowed(path, model_spec, dtype, allow_models)
        return with_block_outline(model_spec, nested_blocks(module, _blocks_at_junction(weights)))

    spec = joint_spec(path, card, sources, weights, add_block_outline)
    module = build_joint_network(spec, dtype)
    if spec.full_model.factory:
        match_stored_constants(module, weights)
        check_shapes(path, spec.full_model, _state_shapes(module), weights)
    return module


def _state_shapes(module: nn.Module) -> dict[str, Shape]:
    return {name: tuple(tensor.shape) for name, tensor in module.state_dict().items()}


def _blocks_at_junction(tensor_names: Collection[str]) -> set[str]:
    """Return the largest submodules whose tensors all lie behind the junction, since the job has cut before one."""
    in_branches = {name.split(".", 2)[2] for name in tensor_names if name.startswith("branches.")}
    begun_in_branches = {prefix for name in in_branches for prefix in _prefixes(name)}
    return {
        next((prefix for prefix in _prefixes(name) if prefix not in begun_in_branches), "") for name in tensor_names
    }


def _prefixes(tensor_name: str) -> list[str]:
    """Return the names of the submodules that hold a tensor, outermost first."""
    return list(accumulate(tensor_name.split(".")[:-1], "{}.{}".format))


def _build_if_allowed(
    path: str, spec: ModelSpec, dtype: torch.dtype, allow_models: Collection[str], seed: int = 0
) -> nn.Module:
    if is_full_pretrained_network(spec):
        return build_module(spec, seed=seed, dtype=dtype)
    if isinstance(spec.shipped, ShippedModule):
        _require_consent(path, spec.shipped, allow_models)
    elif spec.factory and not is_factory_allowed(spec.factory, allow_models):
        name = spec.factory.partition(":")[0]
        raise Refused(
            f"{path} has a custom model, {spec.factory}, and opening it runs that code here; "
            f"if you trust both, allow it: --allow-model {name}, in Python allow_models=[{name!r}]"
        )
    try:
        return build_module(spec, seed=seed, dtype=dtype)
    except ConfigError as error:
        hint = "; put the folder of that module on PYTHONPATH" if spec.factory and not spec.shipped else ""
        raise ConfigError(f"{path}: {error}{hint}") from None


def _require_consent(path: str, module: ShippedModule, allow_models: Collection[str]) -> None:
    """Raise Refused unless this process already trusts the Python module, or an allowed file holds its code."""
    refusal = Refused(
        f"{path} has a custom model, module {module.title}, and opening it runs that code here; "
        f"get it by `fogctl model pull {module.reference}`, and if you trust both, allow it: "
        "--allow-model FILE.py, in Python allow_models=['FILE.py']"
    )
    for file in (name for name in allow_models if name.endswith(".py")):
        try:
            trust_module(module, Path(file).expanduser())
        except Refused as error:
            refusal = error
    if not is_module_trusted(module):
        raise refusal
