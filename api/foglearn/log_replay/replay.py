"""Replays a log through the model `baseline`, with the windows, the history and the alarms of a served source."""

from __future__ import annotations

from collections.abc import Iterator, Sequence
from functools import partial
from pathlib import Path
from typing import Any, Final

import numpy as np

from fog_common.errors import ConfigError, WireError
from fog_common.wire.data.baselines import HISTORY_INPUT, MACHINE_INPUT, UNLEARNED, LearnedMachine
from fog_common.wire.serving.deployment import Signature, TensorSpec
from fog_common.wire.text import format_list, printable
from fog_learning.core.arrays import Array
from fog_learning.data.series.time_slices import Shelf
from fog_learning.job.table_format import TableFormat
from fog_learning.serving.inference.arrays import array_tensor, tensor_array
from fog_learning.serving.inference.checks import data_problem
from fog_learning.serving.inference.messages import InferTensor, pack_texts
from foglearn.log_replay.series_replay import Batch, Outputs, SeriesReplay
from foglearn.log_replay.stored_log import StoredLog, store_log
from foglearn.long_work import long_work
from foglearn.prediction import ServedModel

MAX_BATCH_BYTES: Final = 2 << 20
"""Larger requests are no faster, and their answers take much memory."""
MAX_HELD_BYTES: Final = 16 << 20
"""A longer log waits on the disk."""


class LogReplay:
    """One replay of a log. Its methods raise ConfigError if the log does not fit the model.

    Args:
        machine: Whose baseline judges a log that names no machine.
        deadline_s: For each request. All of them go to the version that has answered the first.
        draw: The folder for a drawing of each series.
    """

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
        self._model, self._machine, self._id, self._deadline_s = model, machine, id, deadline_s
        self._signature = model.signature
        self._version = self._requests = 0
        self._nodes: set[str] = set()
        self._report: dict[str, Any] = {}
        self._batches = self._replay(files, format, draw)

    def answers(self) -> Iterator[list[dict[str, Any]]]:
        """Yield the answers in batches, one series after another."""
        for replay, batch in self._batches:
            yield replay.answers(batch)

    def report(self) -> dict[str, Any]:
        """Replay what is left, and return the counts, alarms, faults and notes."""
        for _ in self._batches:
            pass
        return self._report

    def _replay(
        self, files: Sequence[Path], format: TableFormat, draw: Path | None
    ) -> Iterator[tuple[SeriesReplay, Batch]]:
        signature = self._signature
        with Shelf(MAX_HELD_BYTES) as shelf:
            log = store_log(files, signature, format, shelf)
            replays, problems = self._replays(log)
            done, total = 0, sum(each.series.rows for each in replays)
            with long_work("predicting", "samples") as report:
                for replay in replays:
                    name = pack_texts([replay.machine.name])
                    row_bytes = 8 * len(signature.features) * (log.windowing.length + 2) + len(name)
                    size = max(1, min(self._model.request_bytes, MAX_BATCH_BYTES) // row_bytes)
                    for batch in replay.batches(partial(self._ask, name), size):
                        report(min(total, done + replay.windows * log.windowing.step), total)
                        yield replay, batch
                    done += replay.series.rows
            windows = sum(each.windows for each in replays)
            if problems and not windows:
                raise ConfigError(f"{problems[0]}; add them to the log, or name their columns so")
            self._report = {
                "model": self._model.route.model,
                "version": self._version,
                "nodes": sorted(self._nodes),
                "id": self._id,
                "rows": windows,
                "anomalies": sum(each.anomalies for each in replays),
                "alarms": [alarm for each in replays for alarm in each.alarms()],
                "faults": [fault for each in replays for fault in each.faults()] if log.has_marks else None,
                "notes": [*problems, *log.notes, log.summary(windows), *_notes(replays, signature)],
            }
            if draw is not None:
                from foglearn.log_replay.drawing import draw_replays

                self._report["drawings"] = [*map(str, draw_replays(replays, signature.features, draw))]

    def _replays(self, log: StoredLog) -> tuple[list[SeriesReplay], list[str]]:
        """Return a replay for each series that has the quantities of its machine, and the problems of the others."""
        if self._machine and len({series.machine for series in log.series}) > 1:
            raise ConfigError(f"--machine: {log.location} names its machines in {log.windowing.group}; leave it out")
        features, replays, problems = np.array(self._signature.features), [], []
        for series in log.series:
            machine, has_column = _machine_of(self._signature, series.machine, self._machine), series.has_column
            is_needed = ~np.isin(range(len(features)), machine.lacks) | (has_column & (machine.name == UNLEARNED))
            if lacking := features[~has_column & (is_needed | ~is_needed.any())].tolist():
                whose = f" for {printable(series.group)}" if len(log.series) > 1 else ""
                problems.append(
                    f"{log.location} has no readings of {format_list(lacking)}{whose}, which the model needs"
                )
            else:
                replays.append(SeriesReplay(log, series, self._signature, machine, is_needed))
        return replays, problems

    def _ask(self, packed_name: bytes, windows: Array, history: Array) -> Outputs:
        inputs = [
            array_tensor(self._signature.inputs[0], windows),
            InferTensor(MACHINE_INPUT, "BYTES", (len(windows),), packed_name * len(windows)),
            array_tensor(TensorSpec(HISTORY_INPUT, "FP64", ()), history),
        ]
        id = f"{self._id}-{self._requests}" if self._id and self._requests else self._id
        node, answer = self._model.infer(inputs, id, self._deadline_s, self._version)
        self._requests += 1
        self._version = answer.version
        self._nodes.add(node)
        specs = self._model.signature_of(answer.version).outputs
        expected = [(spec.name, spec.datatype, (len(windows), *spec.shape[1:])) for spec in specs]
        found = [(each.name, each.datatype, each.shape) for each in answer.outputs]
        if found != expected or any(map(data_problem, answer.outputs)):
            raise WireError(f"the answer of {node} does not fit the model's outputs; ask another node with --node")
        return {each.name: tensor_array(each) for each in answer.outputs}


def _machine_of(signature: Signature, in_log: str, given: str) -> LearnedMachine:
    baselines = signature.baselines
    assert baselines
    number = baselines.number_of(given or in_log)
    if given and not number:
        names = format_list([printable(name) for name in baselines.numbers if name], 12) or "no named machine"
        raise ConfigError(f"--machine: {printable(given)} does not name one machine; the model has learned {names}")
    is_the_only_one = len(baselines.machines) == 1 and not (in_log and baselines.machines[0].name)
    return baselines.machine(number or int(is_the_only_one))


def _notes(replays: Sequence[SeriesReplay], signature: Signature) -> Iterator[str]:
    assert signature.baselines
    unlearned = dict.fromkeys(printable(each.series.machine) for each in replays if each.machine.name == UNLEARNED)
    if signature.baselines.machines and "" in unlearned:
        names = format_list([*map(printable, signature.baselines.numbers)])
        yield f"the log names no machine, so it gets the fleet's baseline; with `predict`, --machine takes one of {names}"
    elif signature.baselines.machines and unlearned:
        yield f"not learned, and so judged by the fleet's baseline: {format_list(list(unlearned))}"
    if incomplete := sum(each.incomplete_rows for each in replays):
        gaps = (
            printable(f"{each.series.group} {name} from {time}".lstrip())
            for each in replays
            for name, time in sorted(each.first_missing.items())
        )
        yield (
            f"a value is missing in {incomplete} of the rows ({format_list([*gaps], 3)}), and each such row leaves a "
            "gap; where that lasts, a node raises an alarm that the machine is not watched"
        )
