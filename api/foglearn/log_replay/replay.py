"""Replays a log through the model `baseline`, with the windows, the history and the deadband of a served source."""

from __future__ import annotations

from collections.abc import Iterator, Sequence
from dataclasses import replace
from pathlib import Path
from typing import Any

import msgspec
import numpy as np

from fog_common.errors import ConfigError, WireError
from fog_common.wire.data.baselines import HISTORY_INPUT, MACHINE_INPUT, UNLEARNED, LearnedMachine
from fog_common.wire.data.conventions import TableConventions
from fog_common.wire.data.name_words import is_fault_mark, split_words
from fog_common.wire.serving.deployment import Signature, TensorSpec
from fog_common.wire.text import format_list, printable
from fog_learning.core.arrays import Array
from fog_learning.data import LoadOptions
from fog_learning.data.series.columns import SeriesColumns, open_series, read_open_series
from fog_learning.data.series.findings import summarise_windows
from fog_learning.data.series.machines import GroupRows, rows_by_group
from fog_learning.data.tables.column_roles import LABEL_COLUMNS
from fog_learning.data.tables.fault_marks import marked_rows, read_marks
from fog_learning.job.table_format import TableFormat
from fog_learning.serving.inference.arrays import array_tensor
from fog_learning.serving.inference.baseline_answers import Deadband
from fog_learning.serving.inference.checks import data_problem
from fog_learning.serving.inference.flat_answers import flat_answers
from fog_learning.sums.baseline.outputs import LongWindow
from foglearn.log_replay.alarms import Replay, alarms_of, faults_of
from foglearn.long_work import long_work
from foglearn.prediction import MAX_REQUEST_BYTES, MAX_REQUEST_ROWS, ServedModel


class LogReplay:
    """One replay of a log. Its methods raise ConfigError if the log does not fit the model."""

    def __init__(
        self,
        model: ServedModel,
        files: Sequence[Path],
        format: TableFormat,
        machine: str = "",
        id: str = "",
        deadline_s: float = 0.0,
        draw: Path | None = None,
    ) -> None:
        self._report: dict[str, Any] = {}
        self._batches = self._replay(model, files, format, machine, id, deadline_s, draw)

    def answers(self) -> Iterator[list[dict[str, Any]]]:
        """Yield the answers in batches."""
        yield from filter(None, self._batches)

    def report(self) -> dict[str, Any]:
        """Replay what is left, and return the counts, alarms, faults and notes."""
        for _ in self._batches:
            pass
        return self._report

    def _replay(
        self,
        model: ServedModel,
        files: Sequence[Path],
        format: TableFormat,
        given: str,
        id: str,
        deadline_s: float,
        draw: Path | None,
    ) -> Iterator[list[dict[str, Any]]]:
        signature = model.signature
        assert signature.windows
        columns = _read_log(files, signature, format)
        groups = list(rows_by_group(columns, signature.features))
        if given and len({found.machine for found in groups}) > 1:
            raise ConfigError(
                f"--machine: {columns.location} names its machines in {columns.windowing.group}; leave it out"
            )
        asker = _Asker(model, id, deadline_s)
        replays, problems, done_rows = [], [], 0
        with long_work("predicting", "samples") as report:
            for found in groups:
                machine = _machine_of(signature, found.machine, given)
                has_column = ~np.isnan(found.values).all(0)
                is_needed = ~np.isin(range(len(signature.features)), machine.lacks) | (
                    has_column & (machine.name == UNLEARNED)
                )
                if (is_needed & ~has_column).any() or not is_needed.any():
                    lacking = np.array(signature.features)[~has_column & (is_needed | ~is_needed.any())].tolist()
                    whose = f" for {printable(found.group)}" if len(groups) > 1 else ""
                    problems.append(
                        f"{columns.location} has no readings of {format_list(lacking)}{whose}, which the model needs"
                    )
                    continue
                found.values[:, ~is_needed] = np.nan
                ends = found.window_ends(signature.windows.length, signature.windows.step, is_needed)
                replay = Replay(found, machine, ends, [], columns.time, _fault_marks(columns, found))
                for fields in asker.answers(found, machine, ends):
                    end = ends[len(replay.answers)]
                    row = f"{found.group} {replay.time_text(end)}".lstrip()
                    replay.answers.append(
                        {"row": row, "answer": "anomaly" if fields["anomaly"] else "normal", **fields}
                    )
                    if len(replay.answers) % MAX_REQUEST_ROWS == 0:
                        report(done_rows + end, columns.rows)
                yield replay.answers
                replays.append(replay)
                done_rows += len(found.rows)
        answers = [answer for replay in replays for answer in replay.answers]
        if problems and not answers:
            raise ConfigError(f"{problems[0]}; add them to the log, or name their columns so")
        summary = summarise_windows(columns, len(answers), signature.windows.length)
        result: dict[str, Any] = {
            "model": model.route.model,
            "version": asker.version,
            "nodes": sorted(asker.nodes),
            "id": id,
            "rows": len(answers),
            "anomalies": sum(answer["anomaly"] for answer in answers),
            "alarms": [alarm for replay in replays for alarm in alarms_of(replay, signature.windows)],
            "faults": columns.label and [fault for replay in replays for fault in faults_of(replay, signature.windows)],
            "notes": [*problems, *columns.notes, summary, *_notes(replays, signature)],
        }
        if draw is not None:
            from foglearn.log_replay.drawing import draw_replays

            result["drawings"] = [*map(str, draw_replays(replays, signature.features, draw, columns.location.stem))]
        self._report = result


def _read_log(files: Sequence[Path], signature: Signature, format: TableFormat) -> SeriesColumns:
    """The column that marks faults, if there is one, is read as the label."""
    assert signature.windows
    options = LoadOptions(
        features=signature.features, format=format, conventions=signature.conventions or TableConventions()
    )
    source = open_series(files, options, signature.windows)
    others = [name for name in source.names if name not in signature.features]
    marks = [name for name in others if is_fault_mark(split_words(name))]
    marks += [name for name in others if name.lower() in LABEL_COLUMNS[:2]]
    if not marks:
        masks = read_marks(source, replace(options, labelled=False), signature.features)
        marks = [name for name, mask in masks.items() if mask.any() and name != signature.windows.group]
    windowing = msgspec.structs.replace(signature.windows, label=next(iter(marks), ""))
    return read_open_series(source, replace(options, labelled=bool(marks)), windowing, "prediction", keeps_missing=True)


def _fault_marks(columns: SeriesColumns, found: GroupRows) -> Array | None:
    if columns.label is None:
        return None
    name = "fault" if columns.windowing.label.lower() in LABEL_COLUMNS[:2] else columns.windowing.label
    return np.asarray(marked_rows(name, columns.label, LoadOptions())[found.rows])


def _machine_of(signature: Signature, in_log: str, given: str) -> LearnedMachine:
    baselines = signature.baselines
    assert baselines
    number = baselines.number_of(given or in_log)
    if given and not number:
        names = format_list([printable(name) for name in baselines.numbers if name], 12) or "no named machine"
        raise ConfigError(f"--machine: {printable(given)} does not name one machine; the model has learned {names}")
    is_the_only_one = len(baselines.machines) == 1 and not (in_log and baselines.machines[0].name)
    return baselines.machine(number or int(is_the_only_one))


def _notes(replays: Sequence[Replay], signature: Signature) -> Iterator[str]:
    assert signature.baselines
    unlearned = dict.fromkeys(printable(each.rows.machine) for each in replays if each.machine.name == UNLEARNED)
    if signature.baselines.machines and "" in unlearned:
        names = format_list([*map(printable, signature.baselines.numbers)])
        yield f"the log names no machine, so it gets the fleet's baseline; with `predict`, --machine takes one of {names}"
    elif signature.baselines.machines and unlearned:
        yield f"not learned, and so judged by the fleet's baseline: {format_list(list(unlearned))}"
    is_missing = (np.isnan(each.rows.values) for each in replays)
    if incomplete := sum(int((mask & ~mask.all(0)).any(1).sum()) for mask in is_missing):
        yield f"a value is missing in {incomplete} of the rows, and each such row leaves a gap"


class _Asker:
    """Sends windows in requests of a bounded size, all to the version that has answered the first."""

    def __init__(self, model: ServedModel, id: str, deadline_s: float) -> None:
        self.version = 0
        self.nodes: set[str] = set()
        self._model, self._id, self._deadline_s = model, id, deadline_s
        self._requests = 0

    def answers(self, found: GroupRows, machine: LearnedMachine, ends: Array) -> Iterator[dict[str, Any]]:
        signature = self._model.signature
        assert signature.windows
        quantities, length = len(signature.features), signature.windows.length
        long_window, deadband = LongWindow(machine.long_rows, signature.windows, quantities), Deadband()
        size = max(1, min(MAX_REQUEST_ROWS, MAX_REQUEST_BYTES // (8 * quantities * (length + 2))))
        for start in range(0, len(ends), size):
            batch = ends[start : start + size]
            windows = found.windows(batch, length)
            history = np.array([*map(long_window.add, found.times[batch].tolist(), windows)])
            for fields in self._ask(windows, np.full(len(batch), machine.name, object), history):
                deadband.apply("", fields)
                yield fields

    def _ask(self, *arrays: Array) -> list[dict[str, Any]]:
        specs = (
            *self._model.signature.inputs,
            TensorSpec(MACHINE_INPUT, "BYTES", ()),
            TensorSpec(HISTORY_INPUT, "FP64", ()),
        )
        id = f"{self._id}-{self._requests}" if self._id and self._requests else self._id
        node, answer = self._model.infer([*map(array_tensor, specs, arrays)], id, self._deadline_s, self.version)
        self._requests += 1
        self.version = answer.version
        self.nodes.add(node)
        signature = self._model.signature_of(answer.version)
        expected = [(spec.name, spec.datatype, (len(arrays[0]), *spec.shape[1:])) for spec in signature.outputs]
        if [(each.name, each.datatype, each.shape) for each in answer.outputs] != expected or any(
            map(data_problem, answer.outputs)
        ):
            raise WireError(f"the answer of {node} does not fit the model's outputs; ask another node with --node")
        return flat_answers(signature, answer.outputs)
