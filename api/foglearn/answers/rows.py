"""Reads files as the inputs of a model. Its signature decides how: as a request, as media, as raw columns or as numbers.

Raw columns are those of a table with words, booleans, times or missing values. They are sent as they are, because only
the model knows how to encode them.
"""

from __future__ import annotations

from collections.abc import Iterator, Mapping, Sequence
from dataclasses import replace
from math import prod
from pathlib import Path
from typing import Final, NamedTuple

import numpy as np
from msgspec import UNSET
from msgspec.structs import replace as replace_struct

from fog_common.errors import ConfigError
from fog_common.wire.api.jobs import ModelCard
from fog_common.wire.data.conventions import TableConventions
from fog_common.wire.data.inputs import InputColumn, Inputs
from fog_common.wire.serving.deployment import ServedColumn, Signature, TensorSpec
from fog_learning.core.arrays import Array
from fog_learning.core.model_card import needs_float64, recorded_sound
from fog_learning.data import LoadOptions
from fog_learning.data.arrays import fits_float32
from fog_learning.data.requests.prediction_inputs import align_sources, read_prediction_inputs
from fog_learning.data.requests.served_columns import column_inputs, inputs_are_columns, served_columns, shape_matches
from fog_learning.data.tables.encoding import encode_columns
from fog_learning.data.tables.prediction import PredictionInputs
from fog_learning.data.tables.reader import Column
from fog_learning.job.table_format import TableFormat
from fog_learning.serving.inference.arrays import array_tensor, tensor_array
from fog_learning.serving.inference.checks import HOW_TO_DECLARE, is_media, request_problem
from fog_learning.serving.inference.flat_answers import is_anomaly_detector, locates_anomalies
from fog_learning.serving.inference.media import file_rows
from fog_learning.serving.inference.messages import InferRequest, unpack_bytes, unpack_texts
from foglearn.answers.files import ALL_SOURCES, parse_source_files, read_request_file
from foglearn.answers.media_rows import holds_images, load_media_samples, load_photos
from foglearn.prediction import cast_to_input_type

BATCH_ROWS: Final = 4096
_UNSCALED_NOTE: Final = (
    "the model declares no image, so it got the pixels unscaled; "
    "if it needs a scale, see `fogctl docs photos-and-sound`"
)


class Rows(NamedTuple):
    samples: PredictionInputs
    """The names and labels of the rows, and the notes on all rows so far."""
    arrays: list[Array]
    """One for each input of the model."""


def read_rows(
    file_args: Sequence[str],
    signature: Signature,
    format: TableFormat = TableFormat(),
    card: ModelCard | None = None,
    sources: Mapping[str, Inputs] = {},
) -> Iterator[Rows]:
    """Yield the rows of one FILE, or of NAME=FILE for each input, with a name for each. Many come in batches.

    `card` and `sources` are those of a `LocalModel`. Raises ConfigError if the rows do not fit the model.
    """
    finds_boxes = signature.detector or locates_anomalies(signature)
    if finds_boxes and signature.accepted_image and (photos := load_photos(file_args, signature.accepted_image)):
        yield Rows(photos, [photos.x])
        return
    inputs = card and card.inputs
    has_label_maps = bool(inputs and inputs.label_shape)
    is_labelled = not is_anomaly_detector(signature)
    options = LoadOptions(
        card.label if card else None,
        regression=is_labelled and not (signature.classes or signature.label or has_label_maps),
        labelled=is_labelled,
        label_maps=has_label_maps,
        by_position=not card or bool(card.version1),  # without column names, take the columns in the file's order
        format=format,
    )
    has_file_per_input = sources or (len(signature.inputs) > 1 and not _raw_inputs(signature, by_input=False))
    paths = parse_source_files(file_args, [spec.name for spec in signature.inputs] if has_file_per_input else ())
    if ALL_SOURCES not in paths:
        yield _read_sources(paths, signature, options, card, sources)
        return
    done = 0
    reader = _FileReader(paths[ALL_SOURCES], signature, options, card, (inputs and inputs.columns) or ())
    for samples, arrays in reader.read(in_parts=signature.batches):
        count = len(samples.x)
        # Photos, recordings and texts are only paths and lines here, and the folders' names are judged together.
        size = BATCH_ROWS if signature.batches and not (signature.takes_media or reader.path.is_dir()) else count
        for start in range(0, count, size):
            rows = slice(start, start + size)
            names = enumerate(samples.names[rows] or ("",) * len(samples.x[rows]), done + start + 1)
            batch = replace(
                samples,
                x=samples.x[rows],
                names=tuple([name or str(row) for row, name in names]),
                labels=samples.labels[rows],
                targets=None if samples.targets is None else samples.targets[rows],
                file_rows=samples.file_rows or count,
            )
            yield Rows(batch, arrays if size >= count else [x[rows] for x in arrays])
        done += count


def signature_for(inputs: Inputs) -> Signature:
    """Return the inputs of a signature for a model that was trained on these, as its export would have them."""
    specs = [TensorSpec("input", "FP64" if inputs.features or needs_float64(inputs) else "FP32", (-1, *inputs.shape))]
    if inputs.columns:
        words = sum(column.kind == "word" for column in inputs.columns)
        specs = [
            TensorSpec("input", "FP64", (-1, len(inputs.columns) - words)),
            TensorSpec("words", "BYTES", (-1, words)),
        ]
    return Signature(
        tuple(spec for spec in specs if spec.shape[1]),
        outputs=(),
        features=inputs.features,
        columns=served_columns(inputs.columns or ()) or UNSET,
        windows=inputs.windows,
        image=inputs.image if inputs.image and inputs.image.shape == inputs.shape else UNSET,
        text=inputs.text,
        sound=recorded_sound(inputs) or UNSET,
        conventions=inputs.conventions,
        needs_names=inputs.needs_names,
    )


def encode_raw(columns: Sequence[InputColumn], signature: Signature, arrays: Sequence[Array]) -> Array:
    """Return the inputs of a signature from `signature_for` as the rows of numbers that training has seen."""
    if not columns:
        return arrays[0]
    found = {}
    for (_, served), x in zip(column_inputs(signature), arrays, strict=True):
        for column, values in zip(served, x.T, strict=True):
            words, codes = np.unique(values, return_inverse=True) if column.kind == "word" else ((), values)
            found[column.name] = Column(column.kind, codes, tuple(words))
    return encode_columns(columns, [found[column.name] for column in columns])


def _read_sources(
    paths: Mapping[str, Path],
    signature: Signature,
    options: LoadOptions,
    card: ModelCard | None,
    sources: Mapping[str, Inputs],
) -> Rows:
    """Read a file for each input, and match their rows by id, or else by position. Only `sources` may lack some."""
    if len(paths) < len(signature.inputs) and not sources:
        raise _file_per_input_error(signature)
    samples_by_file, x_by_input = {}, {}
    for name, path in paths.items():
        (spec,) = (spec for spec in signature.inputs if spec.name == name)
        if inputs := sources.get(name):
            one_input = replace_struct(signature_for(inputs), outputs=signature.outputs)
        else:
            features = signature.features if spec is signature.inputs[0] else ()
            one_input = replace_struct(signature, inputs=(spec,), features=features)
        columns = (inputs and inputs.columns) or ()
        ((samples, arrays),) = _FileReader(path, one_input, options, card, columns, name).read(in_parts=False)
        if one_input.takes_files and arrays[0].dtype == object:
            arrays = [file_rows(arrays[0].tolist(), one_input)]
        samples_by_file[f"{name}={path}"], x_by_input[name] = samples, encode_raw(columns, one_input, arrays)
    samples, row_indices = align_sources(samples_by_file)
    for file, name, rows in zip(samples_by_file, paths, row_indices, strict=True):
        x_by_input[name] = x_by_input[name][rows].astype(float if sources else x_by_input[name].dtype)
        if rows.min() < 0:  # -1 marks an example that this file lacks
            if not sources:
                raise ConfigError(
                    f"{file} has no row {samples.names[rows.argmin()]}; a served model needs all its inputs"
                )
            x_by_input[name][rows < 0] = np.nan
    count = len(samples.names)
    arrays = [
        x_by_input[spec.name] if spec.name in paths else np.full((count, *spec.shape[1:]), np.nan)
        for spec in signature.inputs
    ]
    return Rows(samples, arrays)


def _file_per_input_error(signature: Signature) -> ConfigError:
    arguments = " ".join(f"{spec.name}=FILE" for spec in signature.inputs)
    return ConfigError(f"the model takes a file for each input: {arguments}")


def _raw_inputs(signature: Signature, by_input: bool = True) -> list[tuple[TensorSpec, tuple[ServedColumn, ...]]]:
    """Pair each input with its raw columns, or return none. With `by_input`, each input may be a column by itself."""
    if by_input and inputs_are_columns(signature):
        kinds = {spec: "word" if spec.datatype == "BYTES" else "number" for spec in signature.inputs}
        return [(spec, (ServedColumn(spec.name, kind),)) for spec, kind in kinds.items()]  # type: ignore[arg-type]
    pairs = column_inputs(signature)
    is_table = len(pairs) == len(signature.inputs) and all(len(spec.shape) == 2 for spec in signature.inputs)
    return pairs if is_table and (signature.columns or signature.inputs[0].datatype == "BYTES") else []


class _FileReader(NamedTuple):
    path: Path
    signature: Signature
    options: LoadOptions
    card: ModelCard | None
    columns: Sequence[InputColumn]
    """The raw columns with their vocabularies and fills, if those are known here."""
    taker: str = "the model"

    def read(self, in_parts: bool) -> Iterator[Rows]:
        signature = self.signature
        options = replace(
            self.options,
            features=signature.features,
            windows=signature.windows or None,
            conventions=signature.conventions or TableConventions(),
        )
        if request := self._request():
            return iter([request])
        if media := load_media_samples(self.path, options, signature):
            return iter([Rows(media, [media.x])])
        if raw_inputs := _raw_inputs(signature):
            return self._raw_rows(raw_inputs, options, in_parts)
        if len(signature.inputs) > 1:
            raise _file_per_input_error(signature)
        if len(signature.outputs[0].shape) > 3 and self.path.suffix.lower() == ".npz" and not options.label_maps:
            options = replace(options, regression=False, labelled=False)  # the scores of pixels are not rated
        return self._number_rows(options, in_parts)

    def _request(self) -> Rows | None:
        signature = self.signature
        if (request := read_request_file(self.path, signature)) is None:
            return None
        tensors = request.inputs
        if self.card and len(tensors) == len(signature.inputs) == 1 and tensors[0].datatype != "BYTES":
            # A result takes numbers of any name and type, which only its export would fix.
            (tensor,), (spec,) = tensors, signature.inputs
            tensors = (array_tensor(spec, cast_to_input_type(str(self.path), tensor_array(tensor), spec)),)
        if problem := request_problem(InferRequest(tensors), signature):
            raise ConfigError(f"{self.path}: {problem}")
        if signature.baselines and len(tensors) > 1:
            raise ConfigError(f"{self.path}: only HTTP takes a request that names machines; give a log or photos here")
        if is_media(tensors, signature):
            unpack = unpack_bytes if signature.takes_files else unpack_texts
            examples = np.array(unpack(tensors[0].data, tensors[0].shape[0]), object)
            return Rows(PredictionInputs(examples, names=()), [examples])
        arrays = [tensor_array(tensor) for spec in signature.inputs for tensor in tensors if tensor.name == spec.name]
        order = [column.name for _, columns in column_inputs(signature) for column in columns]
        assumed = () if request.has_named_columns else tuple(order)
        return Rows(PredictionInputs(np.atleast_1d(arrays[0]), names=(), assumed_column_order=assumed), arrays)

    def _raw_rows(
        self, raw_inputs: list[tuple[TensorSpec, tuple[ServedColumn, ...]]], options: LoadOptions, in_parts: bool
    ) -> Iterator[Rows]:
        served = self.signature.columns or [column for _, columns in raw_inputs for column in columns]
        # The reader accepts missing values only in a column that has a fill. Any will do, since it fills nothing in.
        columns = self.columns or [
            InputColumn(each.name, each.kind, fill=0.0 if each.optional else None) for each in served
        ]
        options = replace(options, features=tuple(column.name for column in columns))
        for samples in read_prediction_inputs(self.path, options, (-1,), columns, in_parts):
            values = {
                name: np.array([*column.words, ""], object)[column.values] if column.kind == "word" else column.values
                for name, column in zip(options.features, samples.raw_columns, strict=True)
            }
            stacks = ((spec, np.stack([values[each.name] for each in held], axis=1)) for spec, held in raw_inputs)
            yield Rows(samples, [cast_to_input_type(str(self.path), x, spec) for spec, x in stacks])

    def _number_rows(self, options: LoadOptions, in_parts: bool) -> Iterator[Rows]:
        """If the model declares no image, images must have its size already, and are not scaled."""
        path, (spec,) = self.path, self.signature.request_inputs
        shape, is_image = spec.shape[1:], holds_images(path)
        # Images are always loaded as (channels, height, width).
        channels_last = len(shape) == 3 and shape[2] in (1, 3) and shape[0] not in (1, 3)
        load_shape = (shape[2], *shape[:2]) if channels_last and is_image else shape
        is_undeclared = is_image and not self.card and path.exists()
        try:
            for samples in read_prediction_inputs(path, options, load_shape, (), in_parts):
                x = samples.x
                if x.ndim == 4 and (load_shape != shape or not shape_matches(x.shape[1:], shape)):
                    rearranged = x[:, 0] if len(shape) == 2 and x.shape[1] == 1 else x.transpose(0, 2, 3, 1)
                    x = rearranged if channels_last or shape_matches(rearranged.shape[1:], shape) else x
                if self.card and self.card.version1 and shape == (prod(x.shape[1:]),):
                    x = x.reshape(-1, *shape)  # the weights of an old MLP tell only how many values a sample has
                if not shape_matches(x.shape[1:], shape):
                    raise ConfigError(f"{path} has samples of shape {x.shape[1:]}, but {self.taker} takes {shape}")
                # For a baseline, NaN stands for a quantity that a machine lacks.
                if self.card and not self.signature.baselines and not fits_float32(x):
                    raise ConfigError(f"{path} has NaN, infinity, or a value beyond float32; correct or remove its row")
                notes = (_UNSCALED_NOTE,) if is_undeclared and spec.datatype.startswith("FP") else ()
                yield Rows(replace(samples, notes=(*samples.notes, *notes)), [cast_to_input_type(str(path), x, spec)])
        except ConfigError as error:
            raise ConfigError(f"{error}; {HOW_TO_DECLARE}") if is_undeclared else error from None
