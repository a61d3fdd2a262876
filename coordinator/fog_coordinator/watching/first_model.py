"""Gets a watch its first model: a short ordinary recording, and a job of `baseline` on it."""

from __future__ import annotations

from collections.abc import Mapping, Sequence
from statistics import median
from typing import Any, Final, Literal

import msgspec

from fog_common.errors import ConfigError
from fog_common.wire.api.recordings import RecordingReport
from fog_common.wire.api.requests import ChangeRecording
from fog_common.wire.api.states import ENDED_STATES, FINISHED
from fog_common.wire.data.baselines import MAX_QUANTITIES
from fog_common.wire.data.recordings import MAX_DURATION_S, RecordedDataset, SensorOutline
from fog_common.wire.serving.sources import SOURCE_KINDS, SourceTraits
from fog_common.wire.text import format_list, printable
from fog_coordinator.alarms.watch_table import SourceWatch
from fog_coordinator.api.automatic_jobs import job_line, submit_once
from fog_coordinator.core import Core
from fog_coordinator.placement.eligible import is_available
from fog_coordinator.placement.node_selection import matching_nodes
from fog_coordinator.state.nodes.node import Node
from fog_coordinator.watching.lost_version import served_data_keys
from fog_learning.job import sensor_choices
from fog_learning.job.sections import Nodes

FIRST_ROWS, FIRST_PHOTOS = 40, 15
MIN_RECORDING_S: Final = 60.0
"""A quantity that is sent only now and then must show in the recording. A short learning period shortens this."""
SENSOR_RECORDING_S, VIDEO_RECORDING_S = 7 * 86_400.0, 1000.0
"""The most that it may take. The frames of a video are spread over that time, so it gives two in a second."""
MIN_POLL_S, MAX_POLL_S = 1.0, 120.0
FIRST_RETRY_S, MAX_RETRY_S = 10.0, 3600.0


def source_nodes(core: Core, watch: SourceWatch) -> list[Node]:
    selected = matching_nodes(msgspec.convert(watch.serving.get("nodes", {}), Nodes), core.node_table)
    return [node for node in selected if not node.exclusion_reason and watch.source in (node.profile.sources or ())]


def source_traits(core: Core, watch: SourceWatch) -> list[SourceTraits]:
    return [SOURCE_KINDS[(node.profile.sources or {})[watch.source]] for node in source_nodes(core, watch)]


class FirstModel:
    """One step. Each phase is stored before its orders leave, and those carry tokens, so a crash repeats nothing."""

    def __init__(self, core: Core, now: float, watch: SourceWatch) -> None:
        self._core, self._now, self._watch = core, now, watch
        self._table = core.alarms.watches
        self._progress = self._table.progress(watch.model)
        self._growth = 1 << min(watch.attempt, 8)

    def step(self) -> str:
        """Return what it does or waits for."""
        steps = {"recording": self._record, "ending": self._end_recording, "training": self._train}
        return steps[self._watch.phase]() or self._progress.line

    def delete_recordings(self) -> None:
        """The first recording is needed only where it was trained on, and until its machines are learned."""
        watch = self._watch
        periods = self._table.periods.get(watch.model, {}).values()
        is_needed = not periods or any(each.period.is_first and each.ended_at is None for each in periods)
        unneeded: dict[str, list[str]] = {}
        for node in (node for node in self._core.node_table if node.profile.recordings and is_available(node)):
            for name in node.profile.recordings or ():
                is_used = watch.phase in ("recording", "ending") or (is_needed and node.node in watch.trains_on)
                if name in watch.earlier_recordings or (name == watch.recording and not is_used):
                    unneeded.setdefault(name, []).append(node.node)
        for name, nodes in unneeded.items():
            self._order("delete", name, nodes, pause_s=MAX_POLL_S)

    def _order(
        self, action: Literal["start", "stop", "delete"], name: str, nodes: Sequence[str], pause_s: float, **keys: Any
    ) -> RecordingReport | None:
        """Return the answers once they are complete. After `pause_s`, the same order is sent again."""
        relay, user = self._core.recording_relay, self._watch.user
        request = ChangeRecording(f"{action}-{name[-16:]}", action, name, nodes=tuple(nodes), **keys)
        if self._now < self._progress.next_order_at.get(request.token, 0.0):
            return None
        if (report := relay.fetch(self._now, user, True, self._core.node_table, request)).pending:
            return None
        relay.forget(user, request)
        waiting = {token: at for token, at in self._progress.next_order_at.items() if at > self._now}
        self._progress.next_order_at = waiting | {request.token: self._now + pause_s}
        return report

    def _record(self) -> str:
        watch, progress = self._watch, self._progress
        if self._now < progress.record_at:
            return "it will record again in a while"
        if not (names := [node.node for node in source_nodes(self._core, watch) if is_available(node)]):
            progress.problems = {}
            return f"waits for a node with the source {watch.source}"
        is_video = any(traits.is_video for traits in source_traits(self._core, watch))
        duration_s = min(MAX_DURATION_S, (VIDEO_RECORDING_S if is_video else SENSOR_RECORDING_S) * self._growth**2)
        pause_s = min(max(MIN_POLL_S, (self._now - watch.started_at) / 20), MAX_POLL_S)
        if not (
            report := self._order("start", watch.recording, names, pause_s, source=watch.source, duration_s=duration_s)
        ):
            return "" if progress.line else f"begins to record {watch.source}"
        datasets = {
            each.node: each.datasets[0] for each in report.nodes if each.datasets and each.datasets[0].recordings
        }
        problems = {each.node: each.refusal or _problem(datasets.get(each.node)) for each in report.nodes}
        progress.problems = {node: printable(text) for node, text in problems.items() if text}
        shares = {node: self._share(dataset) for node, dataset in datasets.items()}
        best = max(shares.values(), default=0.0)
        awaited = [
            node
            for node, dataset in datasets.items()
            if shares[node] < 1 and dataset.recordings[-1].state == "recording" and node not in progress.problems
        ]
        if best >= (2 if awaited else 1):
            watch.phase, watch.trains_on = "ending", sorted(node for node in shares if shares[node] >= 1)
            self._table.save(watch)
        elif datasets and all(each.recordings[-1].state != "recording" for each in datasets.values()):
            return self._retry(next(iter(progress.problems.values()), ""))
        elif not datasets and any(not (each.refusal or each.absent) for each in report.nodes):
            watch.record_again()  # it was made and deleted, as before a restore, and a node obeys an order only once
            self._table.save(watch)
        recorders = format_list(sorted(datasets) or names, 3)
        return f"records {watch.source} on {recorders}, and has {min(best, 1):.0%} of what a first model needs"

    def _share(self, dataset: RecordedDataset) -> float:
        recording = dataset.recordings[-1]
        if dataset.kind == "camera":
            return (recording.count or 0) / (FIRST_PHOTOS * self._growth)
        min_s = min(MIN_RECORDING_S, self._watch.learning_s / 10)
        return min((dataset.outline or SensorOutline()).rows / FIRST_ROWS, _seconds(dataset) / min_s) / self._growth

    def _end_recording(self) -> str:
        watch = self._watch
        holders = [node for node in self._core.node_table if watch.recording in (node.profile.recordings or ())]
        if not (names := [node.node for node in holders if not node.revoked]):
            return self._retry("its first recording was deleted")
        if not (report := self._order("stop", watch.recording, names, MIN_POLL_S)):
            return ""
        datasets = {each.node: dataset for each in report.nodes for dataset in each.datasets if dataset.usable}
        if not (ready := [node for node in watch.trains_on if node in datasets]):
            if all(is_available(self._core.node_table.get(node)) for node in watch.trains_on):
                return self._retry("its first recording could not be ended")
            return f"waits for {format_list(watch.trains_on, 3)}"
        try:
            if datasets[ready[0]].kind == "sensor":
                watch.chosen_data, watch.notes = _choose_data([datasets[node] for node in ready], watch)
                watch.chosen_data |= served_data_keys(self._core, watch)
        except ConfigError as error:
            return self._retry(str(error))
        watch.phase, watch.trains_on = "training", ready
        self._table.save(watch)
        return self._train()

    def _train(self) -> str:
        core, watch = self._core, self._watch
        data = {**watch.training.get("data", {}), **watch.chosen_data, "name": watch.recording}
        spec = {**watch.training, "data": data, "nodes": {"select": {"names": watch.trains_on}}}
        job = submit_once(core, self._now, watch.user, watch.token("train"), spec)
        if job.state not in ENDED_STATES:
            return f"trains a first model, in {job_line(core, self._now, job)}"
        if job.state != FINISHED:
            return self._retry(f"job {job.id} has {job.state}: {job.reason}")
        core.models.set_aside(watch.model, job.registered_as, None)  # an earlier watch may have had other nodes
        watch.phase, watch.failure, self._progress.problems = "serving", "", {}
        self._table.save(watch)
        return ""

    def _retry(self, failure: str) -> str:
        self._progress.record_at = self._now + min(FIRST_RETRY_S * self._growth, MAX_RETRY_S) * bool(failure)
        self._watch.record_again()
        self._watch.attempt, self._watch.failure = self._watch.attempt + 1, printable(failure, 1000)
        self._table.save(self._watch)
        return "it will record again, and for longer"


def _seconds(dataset: RecordedDataset) -> float:
    return dataset.recordings[-1].duration_s - dataset.recordings[-1].left_s


def _problem(dataset: RecordedDataset | None) -> str:
    if dataset is None:
        return ""
    if dataset.private:
        return "its source has a privacy budget, and a baseline would show its readings without noise"
    recording = dataset.recordings[-1]
    return recording.reason if not recording.count or recording.state == "stopped" else ""


def _choose_data(datasets: Sequence[RecordedDataset], watch: SourceWatch) -> tuple[dict[str, Any], tuple[str, ...]]:
    """Return a sensor's quantities and windows where the user has left them open, and notes on them."""
    given: Mapping[str, Any] = watch.training.get("data", {})
    outlines = [each.outline or SensorOutline() for each in datasets]
    # The machines may have been at rest, so what was constant is watched too.
    measured = sensor_choices.measured_anywhere(datasets, {name for each in outlines for name in each.resting})
    ignored = [*map(str, given.get("ignore") or ())]
    features = given.get("features") or [name for name in measured or datasets[0].quantities if name not in ignored]
    known = sensor_choices.all_names(datasets)
    if unknown := [printable(str(name), 80) for name in (*features, *ignored) if name not in known]:
        raise ConfigError(f"{watch.source} has sent no {format_list(unknown)}, only {sensor_choices.listed(known)}")
    conditions = given.get("conditions") or ()
    features = sensor_choices.with_conditions(datasets, features, conditions)
    watched = [name for name in features if name not in conditions]
    if conditions and not watched:
        raise ConfigError(f"data.conditions: {sensor_choices.NOTHING_TO_WATCH}")
    if not 0 < len(features) <= MAX_QUANTITIES:
        raise ConfigError(
            f"{watch.source} has {len(features)} quantities to watch, and a model takes 1 to {MAX_QUANTITIES}; "
            "choose some with --set data.features=[…]"
        )
    periods = [float(f"{each.period_s:.2g}") for each in outlines]
    period_s = median(periods) or 1.0
    # A log that is replayed comes faster than its own times say.
    rate = max(1 / period_s, *(outline.rows / _seconds(each) for outline, each in zip(outlines, datasets, strict=True)))
    windows: dict[str, Any] = sensor_choices.baseline_windows(int(FIRST_ROWS + watch.learning_s * rate) // 16, period_s)
    windows |= {"time": "time", "group": "recording"} | ({"period": period_s} if len({*periods}) > 1 else {})
    given_text = f", and allows for {sensor_choices.listed(conditions)}" if conditions else ""
    notes = [f"It watches {sensor_choices.listed(watched)}{given_text}."]
    if not given.get("features") and (left_out := sensor_choices.left_out_text(datasets, features, ignored)):
        notes.append(left_out)
    if "conditions" not in given and (proposal := sensor_choices.proposal_text(features)):
        notes.append(f"{proposal} First run `fogctl watch {watch.model} --stop`.")
    return {"features": features, "ignore": [], "windows": windows | (given.get("windows") or {})}, tuple(notes)
