"""Finds what needs attention about a served model: its answers, sources and events, its new version and its loop."""

from __future__ import annotations

from collections.abc import Iterator, Mapping
from functools import partial
from typing import Final, NamedTuple

from fog_common.wire.api.attention import AttentionItem
from fog_common.wire.api.label_advice import example_noun, format_more_examples, labelling_setup
from fog_common.wire.api.models import ModelVersion
from fog_common.wire.api.serving import ServingInfo
from fog_common.wire.serving.monitoring import CaptureState
from fog_common.wire.serving.source_problems import CHECK_SOURCE, delivery_problem, is_healthy, state_text
from fog_coordinator.api.serving_status import serving_info
from fog_coordinator.attention.wording import NextStep, capitalised, item, names, percent
from fog_coordinator.core import Core
from fog_coordinator.registry.report_text import wilson_interval
from fog_coordinator.retraining.labels import MIN_SCORED_LABELS, FleetLabels, labels_for_next_cycle
from fog_coordinator.serving.rollout_text import rollout_advice, rollout_line
from fog_coordinator.state.jobs.job import Job
from fog_coordinator.state.problem_texts import group_similar
from fog_coordinator.state.serving.activity import STEPS
from fog_coordinator.state.serving.rollout import Rollout
from fog_coordinator.state.serving.served import ServingJobState
from fog_learning.serving.inference.checks import labelling_problem

ERROR_WINDOW_S: Final = 900.0
MIN_ERRORS: Final = 10
MIN_ERROR_SHARE: Final = 0.05
"""A model has many errors if MIN_ERRORS, and this share of its requests, have failed within ERROR_WINDOW_S."""
START_GRACE_S: Final = 60.0
"""How long after the start of a job its sources may take to connect."""
MIN_DROP: Final = 0.10
"""The loss of accuracy against the version's report that is worth a person's time."""
FLEET_Z: Final = 2.33
NODE_Z: Final = 3.1
"""The standard errors that rule out bad luck, at 1 % for all nodes together and at 0.1 % for each single one."""


class Score(NamedTuple):
    right: int
    labelled: int

    @property
    def accuracy(self) -> float:
        return self.right / self.labelled


class LowAccuracy(NamedTuple):
    nodes: tuple[str, ...]
    score: Score
    comparison: str
    """What the score falls short of, as a phrase."""


def find_low_accuracy(
    version: ModelVersion | None, class_count: int, captures: Mapping[str, CaptureState]
) -> LowAccuracy | None:
    """Return the nodes on which the version is clearly too often wrong: single ones, or else all together."""
    scores = {
        node: Score(round(capture.accuracy * capture.judged), capture.judged)
        for node, capture in captures.items()
        if capture.accuracy is not None and capture.judged
    }
    low = {node: score for node, score in scores.items() if _shortfall(version, class_count, score, NODE_Z)}
    others = [score for node, score in scores.items() if node not in low]
    # Other nodes with too few labels to stand out are named too, unless they seem to be fine.
    is_widespread = not low or (others and _shortfall(version, class_count, _total(others), 0.0, min_labels=1))
    for group in (scores, low) if is_widespread else (low,):
        total = _total(list(group.values()))
        if comparison := _shortfall(version, class_count, total, FLEET_Z):
            return LowAccuracy(tuple(group), total, comparison)
    return None


def _total(scores: list[Score]) -> Score:
    return Score(sum(score.right for score in scores), sum(score.labelled for score in scores))


def _shortfall(
    version: ModelVersion | None, class_count: int, score: Score, z: float, min_labels: int = MIN_SCORED_LABELS
) -> str | None:
    """Return what the score clearly falls short of, or None."""
    if score.labelled < min_labels:
        return None
    _, at_best = wilson_interval(score.accuracy, score.labelled, z)
    reported = version.metrics.get("accuracy") if version else None
    if version and reported is not None:
        # A result on few test examples may have been luck, too.
        at_least = version.report.interval[0] if version.report and version.report.interval else reported
        if score.accuracy <= reported - MIN_DROP and at_best < min(at_least, reported - MIN_DROP / 2):
            return f"against {percent(reported)} in its test"
    trivial = 1 / class_count if class_count else 0.0
    if version and version.baseline and version.baseline.metric == "accuracy":
        trivial = version.baseline.predictions[0].value
    # The margins shrink with the room above the baseline, which is small where one class is nearly everything.
    room = 1 - trivial
    if score.accuracy <= trivial + room / 10 and at_best < trivial + room / 2:
        return f"where guessing gets {percent(trivial)}"
    return None


class ServedModel:
    """A running serving job, as its nodes report it now."""

    def __init__(self, core: Core, now: float, job: Job) -> None:
        info = serving_info(core, job)
        assert info is not None and job.serving is not None
        self._core = core
        self._now = now
        self._job = job
        self._info: ServingInfo = info
        self._serving: ServingJobState = job.serving
        self._model = info.model
        self._signature = job.serving.signature
        self._noun = example_noun(self._signature)
        self._labels = FleetLabels.from_reports(job, core.node_table)
        loop = core.loops.by_model.get(info.model)
        self._loop = loop if loop and not loop.stopped else None
        self._item = partial(item, model=info.model, job=job.id)
        self._version = core.models.get(info.model, info.version)
        self._status_command = f"fogctl job status {job.id}"

    def items(self) -> Iterator[AttentionItem]:
        yield from self._failed_nodes()
        yield from self._low_accuracy()
        yield from self._sources()
        yield from self._errors()
        if self._serving.rollout is not None:
            yield from self._rollout(self._serving.rollout)
        yield from self._stuck_loop()

    def _failed_nodes(self) -> Iterator[AttentionItem]:
        """Yield the members that cannot answer. Other nodes that the job selects may well lack its camera."""
        members = {assignment.node for assignment in self._job.assignments}
        failures = [
            (server.node, server.note)
            for server in self._info.nodes
            if server.state in ("failed", "refused") and server.node in members
        ]
        for group in group_similar(failures):
            nodes = tuple(group.nodes)
            text = f"{names(nodes)} cannot serve {self._model}: {group.text}"
            step = NextStep("Read the worker's log.", f"fogctl job logs {self._job.id} --node {nodes[0]}")
            yield self._item("serving", "problem", text, step, nodes)
        if labelling_problem(self._signature):
            return  # nobody can label this model's answers, so nothing is missed
        problems = [(node, capture.problem) for node, capture in self._labels.captures.items() if capture.problem]
        for group in group_similar(problems):
            nodes = tuple(group.nodes)
            text = f"{names(nodes)} cannot capture {self._noun}s for {self._model}: {group.text}"
            step = NextStep("Look at the node, and its free disk.", f"fogctl node show {nodes[0]}")
            yield self._item("serving", "warning", text, step, nodes)

    def _low_accuracy(self) -> Iterator[AttentionItem]:
        low = find_low_accuracy(self._version, len(self._signature.classes), self._labels.captures)
        if low is None:
            return
        text = (
            f"{self._model}:{self._info.version} gets only {low.score.right} of {low.score.labelled} labelled "
            f"{self._noun}s right on {names(low.nodes)} ({percent(low.score.accuracy)}, {low.comparison})"
        )
        yield self._item("accuracy", "problem", text, self._step_to_better_version(), low.nodes)

    def _step_to_better_version(self) -> NextStep:
        model = self._model
        rollout = self._serving.rollout
        if rollout and rollout.awaits_promotion:
            return self._promotion_step(rollout)
        if rollout and rollout.awaits_labels:
            return self._labelling_step(f"Label {format_more_examples(rollout.labels_needed, self._noun)}")
        if self._loop is None and self._version and self._version.job:
            return NextStep("Retrain it on the labels.", f"fogctl loop start {model}")
        if self._loop is None:
            return NextStep("Train a new version on data like today's.", f"fogctl model show {model}")
        if not self._loop.current_cycle and (needed := labels_for_next_cycle(self._loop, self._labels)):
            more = format_more_examples(needed, self._noun)
            return self._labelling_step(f"To retrain it, label {more}{self._labels.copies_remark}")
        return NextStep("Its loop has the labels for a new version. See how far it is.", f"fogctl loop status {model}")

    def _labelling_step(self, order: str) -> NextStep:
        """Return the step that carries out an order to label, or else what the nodes lack for that."""
        if setup := labelling_setup(self._model, self._labels.captures.values()):
            return NextStep(f"{order}. To do so with `fogctl label {self._model}`, first {setup}.")
        return NextStep(f"{order}.", f"fogctl label {self._model}")

    def _promotion_step(self, rollout: Rollout) -> NextStep:
        new = f"{self._model}:{rollout.new_version}"
        if rollout.worse_nodes:
            text = f"{new} is clearly worse on {names(list(rollout.worse_nodes))}. Compare them before you promote it."
            return NextStep(text, f"fogctl rollout {self._model}")
        return NextStep(f"Let the better version, {new}, answer.", f"fogctl rollout {self._model} --promote")

    def _sources(self) -> Iterator[AttentionItem]:
        is_starting = self._now - self._job.since < START_GRACE_S
        dead: list[tuple[str, str]] = []
        undelivered: dict[str, list[tuple[str, str]]] = {}
        for server in self._info.nodes:
            for source in server.sources:
                if not is_healthy(source) and not (is_starting and source.state == "connecting"):
                    dead.append((server.node, f"{source.name} {state_text(source)}"))
                is_connecting = is_starting and source.events and not source.events.problem
                if source.events and not is_connecting and (problem := delivery_problem(source.events)):
                    undelivered.setdefault(problem.remedy, []).append((server.node, f"{source.name} {problem.text}"))
        for group in group_similar(dead):
            nodes = tuple(group.nodes)
            step = NextStep(f"Check its power and cable. {CHECK_SOURCE}.", self._status_command)
            yield self._item("source", "problem", f"On {names(nodes)}, the source {group.text}", step, nodes)
        for remedy, texts in undelivered.items():
            nodes = tuple(dict.fromkeys(node for node, _ in texts))
            first_node, first_text = texts[0]
            where = f"on {first_node}, " if len(nodes) > 1 else ""
            text = f"The events of {self._model} do not arrive from {names(nodes)}: {where}{first_text}"
            yield self._item("events", "problem", text, NextStep(capitalised(remedy), self._status_command), nodes)

    def _errors(self) -> Iterator[AttentionItem]:
        step_s, _ = STEPS["hour"]
        steps = self._core.job_table[self._job.id].activity.steps["hour"]
        recent = [step for number, step in steps.items() if (number + 1) * step_s > self._now - ERROR_WINDOW_S]
        requests = round(sum(step.requests for step in recent))
        errors = round(sum(step.errors for step in recent))
        if errors < max(MIN_ERRORS, MIN_ERROR_SHARE * requests):
            return
        text = (
            f"{errors} of the {requests} requests to {self._model} in the last {ERROR_WINDOW_S / 60:.0f} minutes failed"
        )
        if self._info.error_causes:
            text += f". Since its start, the commonest cause is that {self._info.error_causes[0].text}"
        step = NextStep("See on which nodes they fail. Each sender is told what was wrong.", self._status_command)
        yield self._item("errors", "problem", text, step)

    def _rollout(self, rollout: Rollout) -> Iterator[AttentionItem]:
        model = self._model
        new, old = f"{model}:{rollout.new_version}", f"{model}:{rollout.old_version}"
        counts = rollout.label_counts
        comparison = (
            f"it gets {counts.both + counts.only_new} of {counts.rows} labelled {self._noun}s right, "
            f"and {old} gets {counts.both + counts.only_old}"
        )
        if rollout.awaits_promotion:
            text = f"{new} is better, and waits to be promoted: {comparison}"
            yield self._item("promotion", "waiting", text, self._promotion_step(rollout))
        elif rollout.awaits_labels:
            text = f"{new} waits for labels to show whether it is better"
            text += f": so far {comparison}" if rollout.tested_nodes else f" than {old}"
            step = self._labelling_step(f"Label {format_more_examples(rollout.labels_needed, self._noun)}")
            yield self._item("labels", "waiting", text, step)
        elif rollout.stalled:
            advice = capitalised(rollout_advice(model, rollout) or "see what it waits for")
            step = NextStep(advice, f"fogctl rollout {model}")
            yield self._item("rollout", "waiting", rollout_line(model, rollout), step)
        for group in group_similar(rollout.stuck_nodes.items() if rollout.settled else ()):
            nodes = tuple(group.nodes)
            stable = f"{model}:{rollout.stable_version}"
            text = f"{names(nodes)} could not switch to {stable}: {group.text}"
            yield self._item("rollout", "warning", text, NextStep("Try again.", f"fogctl rollout {stable}"), nodes)

    def _stuck_loop(self) -> Iterator[AttentionItem]:
        loop = self._loop
        if loop is None or loop.current_cycle:
            return
        last_cycle = loop.cycles[-1] if loop.cycles else None
        is_answering = any(server.state == "answering" and server.drift for server in self._info.nodes)
        if is_answering and not self._labels.captures:
            step = NextStep(capitalised(labelling_setup(self._model, ()) or ""))
            yield self._item("loop", "warning", f"The loop of {self._model} gets no labels, as no node captures", step)
        elif last_cycle and last_cycle.phase == "failed" and (last_cycle.ended_at or 0.0) >= loop.started_at:
            text = f"The loop could not retrain {self._model}: {last_cycle.outcome}"
            step = NextStep("Mend the cause. The loop tries again by itself.", f"fogctl loop status {self._model}")
            yield self._item("loop", "warning", text, step, since=last_cycle.ended_at)
