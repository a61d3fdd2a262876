"""Sends the rows of files to a model, and gives its answers in batches as they come."""

from __future__ import annotations

from collections.abc import Generator, Iterator, Mapping, Sequence
from functools import partial
from itertools import chain
from pathlib import Path
from typing import Any, NamedTuple

import numpy as np

from fog_common.cli.extras import require_extra
from fog_common.config import convert
from fog_common.errors import ConfigError
from fog_common.wire.serving.deployment import Signature
from fog_learning.core.arrays import Array
from fog_learning.job.table_format import TableFormat
from fog_learning.serving.inference.flat_answers import locates_anomalies
from foglearn.answers.files import ALL_SOURCES, as_files, parse_source_files, read_request_file
from foglearn.answers.local_model import LocalModel
from foglearn.answers.named_camera import NamedCamera
from foglearn.answers.opening import open_model
from foglearn.answers.rows import read_rows
from foglearn.answers.scoring import Answer, Scoring
from foglearn.long_work import long_work
from foglearn.prediction import Asker, ServedModel, above_score


class AnswerOptions(NamedTuple):
    """The options that `fogctl predict` and `fogctl infer` have under these names."""

    format: TableFormat = TableFormat()
    machine: str = ""
    alarms_only: bool = False
    min_score: float | None = None
    draw: Path | None = None
    id: str = ""
    deadline_s: float = 0.0
    """For each request to a node."""

    def check_model(self, signature: Signature) -> None:
        """Raise ConfigError for an option that does not apply to the model."""
        if signature.detector:
            return
        if self.min_score is not None:
            raise ConfigError("--min-score applies only to a model that finds objects; see `fogctl docs detectors`")
        if self.draw and signature.baselines and not signature.image:
            require_extra("plot", "matplotlib", purpose="drawing a log")
        elif self.draw and not locates_anomalies(signature):
            raise ConfigError(
                "--draw applies only to a model that finds objects or the place of a defect; "
                "see `fogctl docs detectors`"
            )

    def refuse_without_log(self, signature: Signature) -> None:
        if self.alarms_only or (self.machine and not signature.image):
            raise ConfigError(
                "--alarms and --machine need a table of readings and the model `baseline`; see `fogctl docs anomalies`"
            )


class Answers:
    """A model's answers for the samples in files. They are computed while you iterate, which you can do once.

    Each is a dict with the sample's `row` and its `answer`, as in `fogctl predict --json`. A long table or log is
    never in memory as a whole. ConfigError is raised where the iteration reaches a row that does not fit the model.
    """

    def __init__(self, model: ServedModel, files: Sequence[str], options: AnswerOptions = AnswerOptions()) -> None:
        options.check_model(model.signature)
        self._model, self.signature, self.options = model, model.signature, options
        self._report: dict[str, Any] = {}
        self.keeps_outputs = False
        """Whether the model's tensors are kept for `outputs`."""
        self.kept_outputs: dict[str, list[Array]] = {}
        self.batches = self._answer(files)

    def __iter__(self) -> Iterator[Answer]:
        return chain.from_iterable(self.batches)

    def report(self) -> dict[str, Any]:
        """Answer what is left, and return the rest of `--json`, such as `rows`, `accuracy`, `alarms` and `notes`."""
        for _ in self.batches:
            pass
        return self._report

    def outputs(self) -> dict[str, Any]:
        """Return each output of the model for the batches so far, as nested lists."""
        return {
            name: _as_lists(parts[0]) if len(parts) == 1 else [row for part in parts for row in _as_lists(part)]
            for name, parts in self.kept_outputs.items()
        }

    def as_json(self) -> dict[str, Any]:
        """Return all the data of `--json` at once."""
        self.keeps_outputs = True
        answers = [*self]
        return self.report() | {"outputs": self.outputs(), "answers": answers}

    def _answer(self, file_args: Sequence[str]) -> Iterator[list[Answer]]:
        model = self._model
        with as_files(file_args, model.signature) as (files, reword):
            log = _log_files(files, model.signature, self.options.format)
            report = yield from (self._replay(log) if log else self._ask(files))
        if isinstance(model, LocalModel):
            about = {"result": model.name, "file": " ".join(file_args)}
            report = about | {key: report[key] for key in report if key not in ("model", "version", "nodes", "id")}
            report["notes"] = [*model.notes, *report["notes"]]
        self._report = report | {"notes": [*map(reword, report["notes"])]}

    def _replay(self, log: Sequence[Path]) -> Generator[list[Answer], None, dict[str, Any]]:
        from foglearn.log_replay import LogReplay

        options = self.options
        replay = LogReplay(
            self._model, log, options.format, options.machine, options.id, options.deadline_s, options.draw
        )
        self._keep({"score": np.empty(0), "anomaly": np.empty(0, bool)})
        for batch in () if options.alarms_only else replay.answers():
            if self.keeps_outputs:
                self._keep({name: np.array([answer[name] for answer in batch]) for name in self.kept_outputs})
            yield batch
        return replay.report() | {"column_order": None}

    def _ask(self, files: Sequence[str]) -> Generator[list[Answer], None, dict[str, Any]]:
        model, options = self._model, self.options
        options.refuse_without_log(model.signature)
        card = None
        if isinstance(model, LocalModel):
            model = model.for_files(files)
            card = model.card
        batches = read_rows(files, model.signature, options.format, card, getattr(model, "sources", {}))
        if options.machine:
            model = NamedCamera(model, options.machine)
        if options.min_score is not None:
            from foglearn.answers.box_scores import DetectorFromScore

            model = DetectorFromScore(model, options.min_score)
        scoring, asker = Scoring(card), Asker(model, options.id, options.deadline_s)
        drawing_notes: list[str] = []
        with long_work("predicting", "samples") as report:
            for samples, arrays in batches:
                if (options.draw or options.min_score is not None) and arrays[0].dtype != object:
                    raise ConfigError("--draw and --min-score need photos; give image files, or a folder of them")
                progress = partial(report, total=samples.file_rows or len(samples.names))
                prediction = asker.predict(arrays, not samples.assumed_column_order, progress)
                if options.min_score and prediction.boxes is not None:
                    prediction = above_score(prediction, options.min_score)
                answers = scoring.answers(samples, prediction)
                if options.draw and prediction.signature:
                    from foglearn.answers.drawing import draw_answers

                    options.check_model(prediction.signature)  # during a rollout, another version may have answered
                    drawing_notes = draw_answers(answers, arrays[0].tolist(), prediction, options.draw)
                self._keep(prediction.outputs)
                yield answers
        # With the vocabulary at hand, the reader has named the unknown words and their lines.
        warnings = () if card and samples.raw_columns else prediction.warnings
        return {
            "model": prediction.model,
            "version": prediction.version,
            "nodes": list(prediction.nodes),
            "id": prediction.id,
            **scoring.totals,
            "column_order": list(samples.assumed_column_order) or None,
            "notes": [*samples.notes, *warnings, *scoring.notes, *drawing_notes],
        }

    def _keep(self, outputs: Mapping[str, Array]) -> None:
        for name, values in outputs.items() if self.keeps_outputs else ():
            self.kept_outputs.setdefault(name, []).append(values)


def predict(
    result: str | Path,
    *files: str | Path,
    node: str = "",
    allow_models: Sequence[str] = (),
    project: str | Path | None = None,
    machine: str = "",
    format: Mapping[str, Any] | None = None,
) -> Answers:
    """Run a model on the samples in files on this machine, as `fogctl predict` does.

    Args:
        result: A job's result, or an ONNX file.
        files: A table, a log, an array, a photo, a recording or a folder of either, or "NAME=FILE" for each source.
        node: As for `load`.
        allow_models: As for `load`.
        project: As for `load`.
        machine: For photos, or a log that names no machine: whose baseline to use.
        format: Keys of `data.format`, for a table whose form cannot be inferred.

    Raises:
        ConfigError: The model cannot run here.
        Refused: The result's module is not allowed.
    """
    model = open_model(Path(result).expanduser(), node, allow_models, Path(project).expanduser() if project else None)
    return Answers(model, [*map(str, files)], AnswerOptions(convert(format or {}, TableFormat, key="format"), machine))


def _log_files(files: Sequence[str], signature: Signature, format: TableFormat) -> Sequence[Path]:
    """Return the files of a log that the model `baseline` can replay, and none for any other input."""
    if not (signature.baselines and signature.windows):
        return ()
    from fog_learning.data.series.windows import series_files

    path = parse_source_files(files, ())[ALL_SOURCES]
    return series_files(path, format) if path.exists() and read_request_file(path, signature) is None else ()


def _as_lists(values: Array) -> Any:
    if values.dtype == object and values.ndim == 1:
        return [row.tolist() if isinstance(row, np.ndarray) else row for row in values]
    return values.tolist()
