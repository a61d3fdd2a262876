"""Makes the report on a model from the last evaluation of its job. Does no I/O.

The numbers come from nodes, so one that is not plausible counts as unknown.
"""

from __future__ import annotations

from collections.abc import Iterator
from math import hypot
from typing import Final

from msgspec import UNSET, UnsetType
from msgspec.structs import replace

from fog_common.errors import ConfigError
from fog_common.privacy.error_bar import ERROR_BAR
from fog_common.runtime.machine import Metrics
from fog_common.wire.api.class_metrics import ClassMetrics
from fog_common.wire.api.models import ModelVersion
from fog_common.wire.api.reports import ConfusedPair, ModelReport, NodeResult, ReportKind
from fog_common.wire.data.inputs import MAX_COUNTED_CLASSES, Inputs
from fog_common.wire.text import format_list, printable
from fog_coordinator.registry.report_text import Wording, wilson_interval, with_sentences
from fog_coordinator.state.jobs.baseline import baseline_of
from fog_coordinator.state.jobs.class_results import class_metrics, class_metrics_from_counts, detection_metrics
from fog_coordinator.state.jobs.job_table import JobEntry
from fog_learning.core.evaluation.anomaly_scores import MEAN_SCORE, THRESHOLD
from fog_learning.core.evaluation.average_precision import MAP50
from fog_learning.core.evaluation.class_counts import MAX_CLASSES, MAX_MATRIX_CLASSES, TRAIN_PREFIX
from fog_learning.core.evaluation.evaluation_sums import PER_SLOT_PREFIX, is_number_in_range
from fog_learning.core.evaluation.min_score import MIN_HITS, MIN_OBJECTS, chosen_min_score
from fog_learning.core.evaluation.report_counts import (
    REPORT_EXAMPLES,
    REPORT_FALSE_ALARMS,
    REPORT_ROUND,
    REPORT_UNKNOWN,
    SLOT_EXAMPLES_PREFIX,
    valid_answer_counts,
    valid_unseen_counts,
)
from fog_learning.core.evaluation.source_contributions import MAX_REPORTED_SLOTS
from fog_learning.core.method import LOSS, PrimaryMetric, evaluation_metrics_of
from fog_learning.job.detector import is_detector
from fog_learning.job.sums import UNSEEN_MACHINES_KEY
from fog_learning.protocols.rounds.result_origin import decode_peer_parts

MAX_CONFUSED_PAIRS: Final = 10
_MAX_EXAMPLES: Final = 2.0**53
_KIND_BY_METRIC: Final[dict[str, ReportKind]] = {"rmse": "numbers", MEAN_SCORE: "anomalies", MAP50: "objects"}
_TEST_IT: Final = "`fogctl predict` shows its answers on data of your own."


def job_report(entry: JobEntry, kept_round: int = 0) -> ModelReport | UnsetType:
    """Return the report on the job's last model, or on that of an earlier round.

    It is UNSET for a job that does not train, or whose file this release cannot read.
    """
    job = entry.job
    if stored := job.report:
        return stored
    try:
        file = entry.file
        judged_by = _test_metrics(entry)
    except ConfigError:
        return UNSET
    if not job.rounds:
        return UNSET
    wording = _wording(job.inputs, file.data.label)
    evaluation = _last_evaluation(entry, judged_by, kept_round)
    if evaluation is None:
        return with_sentences(ModelReport(kind="none", notes=(_why_untested(entry),)), wording)
    round_number, metrics = evaluation
    metric = next(metric for metric in judged_by if is_number_in_range(metrics.get(metric.name)))
    wording = replace(wording, metric_title=metric.title)
    counts = job.metrics if job.metrics.get(REPORT_ROUND) == round_number else {}
    # A central evaluation has the same examples in every round.
    examples = _count((job.metrics if file.evaluation.where == "central" else counts).get(REPORT_EXAMPLES), 1)
    by_class = class_metrics(job)
    if by_class is UNSET or by_class.round != round_number:
        by_class = class_metrics_from_counts(valid_answer_counts(counts, examples or 0), round_number, job.inputs)
    detection = detection_metrics(job)
    report = ModelReport(
        kind=_kind(metric.name, metrics, has_learner=file.learner is not UNSET),
        round=round_number,
        metric=metric.name,
        value=metrics[metric.name],
        examples=examples,
        false_alarms=_count(counts.get(REPORT_FALSE_ALARMS), 0, examples or 0),
        baseline=baseline_of(metrics, job.inputs) or None,
        class_metrics=by_class or None,
        confused=_confused_pairs(by_class) if by_class else (),
        detection_metrics=detection if detection and detection.round == round_number else None,
        nodes=_node_results(entry, metric, metrics, counts),
    )
    if report.kind == "classes":
        report = _with_accuracy(report, metrics)
    if job.inputs and job.inputs.label_shape:  # the labels of one row are not independent draws
        report = replace(report, interval=None)
    if unseen := valid_unseen_counts(counts):
        asked, right = unseen.values()
        report = replace(report, unseen_accuracy=right / asked)
    notes = [*_notes(entry, report, metrics, kept_round)]
    if 1 <= (unknown := counts.get(REPORT_UNKNOWN, 0.0)) <= (report.examples or 0):
        notes.append(
            f"The model answers `unknown` to {unknown:.0f} of the test {wording.examples}. "
            "The figures above count those as the most likely class."
        )
    return with_sentences(replace(report, notes=tuple(notes)), wording)


def version_report(version: ModelVersion) -> ModelReport | UnsetType:
    """Return a version's report, or else one that says why it is untested. A module or a base has none."""
    if version.report is not UNSET or version.module is not None or version.is_base:
        return version.report
    note = (
        "Its job evaluated nothing."
        if version.job
        else "It was pushed as a file, and no job of this fleet has evaluated it."
    )
    return with_sentences(ModelReport(kind="none", notes=(f"{note} {_TEST_IT}",)), Wording())


def report_from_metrics(version: ModelVersion, note: str) -> ModelReport | UnsetType:
    """Return a report without counts of examples, or UNSET if the version has no metric of a test."""
    metric = next(
        (name for name, value in version.metrics.items() if _is_test_metric(name) and is_number_in_range(value)), ""
    )
    if not metric:
        return UNSET
    card = version.card
    wording = _wording(card.inputs, card.label) if card else Wording()
    report = ModelReport(
        kind=_kind(metric, version.metrics, has_learner=card is not None and card.learner is not UNSET),
        metric=metric,
        value=version.metrics[metric],
        baseline=version.baseline or None,
        notes=(note,),
    )
    return with_sentences(_with_accuracy(report, version.metrics) if report.kind == "classes" else report, wording)


# -- the figures -------------------------------------------------------------------------------


def _is_test_metric(name: str) -> bool:
    return name not in (LOSS.name, ERROR_BAR) and not name.startswith(TRAIN_PREFIX)


def _test_metrics(entry: JobEntry) -> list[PrimaryMetric]:
    """Return the metrics that can say how good the job's model is, the most important first."""
    metrics = evaluation_metrics_of(entry.file) if entry.method.rates_model else entry.method.headline_of(entry.file)
    return [metric for metric in metrics if _is_test_metric(metric.name)]


def _last_evaluation(entry: JobEntry, judged_by: list[PrimaryMetric], kept_round: int) -> tuple[int, Metrics] | None:
    """Return the round and the metrics of the newest evaluation that describes the model, or None if there is none."""
    job, history = entry.job, entry.history
    evaluations = {number: closed_round.record.numbers for number, closed_round in history.rounds.items()}
    if kept_round:
        evaluations = {kept_round: evaluations.get(kept_round, {})}
    elif decode_peer_parts(job.metrics, dict(enumerate(job.roster))):
        # The result is the mean of the peers' models, and earlier rounds have evaluated the model of one peer.
        evaluations = {history.newest_round: evaluations.get(history.newest_round, {}) | job.metrics}
    elif not any(evaluations.values()):  # the history was lost
        evaluations = {history.newest_round: job.metrics}
    for number in sorted(evaluations, reverse=True):
        if any(is_number_in_range(evaluations[number].get(metric.name)) for metric in judged_by):
            return number, evaluations[number]
    return None


def _kind(metric: str, metrics: Metrics, has_learner: bool) -> ReportKind:
    if is_number_in_range(metrics.get("accuracy"), 0.0, 1.0):
        return "classes"
    if has_learner and metric != "rmse":  # it may mean anything by the other names
        return "metrics"
    return _KIND_BY_METRIC.get(metric, "metrics")


def _count(value: float | None, minimum: float, maximum: float = _MAX_EXAMPLES) -> int | None:
    return int(value) if value is not None and is_number_in_range(value, minimum, maximum) else None


def _counted_examples(by_class: ClassMetrics | None) -> int:
    return sum(info.examples for info in by_class.classes) if by_class else 0


def _with_accuracy(report: ModelReport, metrics: Metrics) -> ModelReport:
    """Add a classifier's accuracy, and its right answers and its interval as far as the examples were counted."""
    accuracy = metrics["accuracy"]
    report = replace(report, accuracy=accuracy)
    if report.examples and is_number_in_range(metrics.get(ERROR_BAR), 0.0, 1.0):
        # The noise of differential privacy is independent of the choice of the examples, so their variances add up.
        low, high = wilson_interval(accuracy, report.examples)
        below, above = hypot(accuracy - low, metrics[ERROR_BAR]), hypot(high - accuracy, metrics[ERROR_BAR])
        return replace(report, interval=(max(0.0, accuracy - below), min(1.0, accuracy + above)))
    # A Learner's accuracy may be that of its class counts, which can be of words or pixels instead of its examples.
    counted = _counted_examples(report.class_metrics)
    classes = report.class_metrics.classes if report.class_metrics else ()
    hits = sum((info.recall or 0.0) * info.examples for info in classes)
    is_from_counts = counted > (report.examples or 0) and abs(hits - accuracy * counted) < 0.01
    for examples in (counted,) if is_from_counts else (report.examples, counted):
        if examples and abs(accuracy * examples - round(accuracy * examples)) <= 1e-6 * examples:
            right = round(accuracy * examples)
            return replace(report, examples=examples, right=right, interval=wilson_interval(right / examples, examples))
    return report


def _confused_pairs(by_class: ClassMetrics) -> tuple[ConfusedPair, ...]:
    pairs = [
        ConfusedPair(true=printable(true.name), predicted=printable(predicted.name), count=count)
        for true, row in zip(by_class.classes, by_class.confusion, strict=False)
        for predicted, count in zip(by_class.classes, row, strict=True)
        if count and true is not predicted
    ]
    return tuple(sorted(pairs, key=lambda pair: -pair.count)[:MAX_CONFUSED_PAIRS])


def _node_results(entry: JobEntry, metric: PrimaryMetric, metrics: Metrics, counts: Metrics) -> tuple[NodeResult, ...]:
    results = []
    for assignment in sorted(entry.job.assignments, key=lambda assignment: assignment.slot):
        value = metrics.get(f"{PER_SLOT_PREFIX}{assignment.slot}")
        is_plausible = is_number_in_range(value) if metric.most is None else is_number_in_range(value, 0.0, metric.most)
        if value is not None and is_plausible:
            examples = _count(counts.get(f"{SLOT_EXAMPLES_PREFIX}{assignment.slot}"), 1)
            results.append(NodeResult(node=assignment.node, value=value, examples=examples))
    return tuple(sorted(results, key=lambda result: result.value, reverse=metric.better == "less"))


def _wording(inputs: Inputs | None, label: str | None) -> Wording:
    if inputs is None:
        return Wording()
    names = (
        (inputs.label_shape, "labels"),
        (inputs.image, "photos"),
        (inputs.sound, "sounds"),
        (inputs.text, "texts"),
        (inputs.windows, "windows"),
        (inputs.features, "rows"),
    )
    target = inputs.windows.label if inputs.windows else label
    return Wording(
        examples=next((name for is_so, name in names if is_so), "examples"), target=printable(target or "", 64)
    )


# -- what the report lacks, and why ------------------------------------------------------------


def _why_untested(entry: JobEntry) -> str:
    file = entry.file
    if not entry.method.rates_model:
        return f"The method {entry.job.method} evaluates no model."
    if file.learns_machines:
        return "Its job ended before the last round, so train it again."
    if file.evaluation.where == "none":
        remedy = "set it to `federated`, and the nodes hold some examples out for a test"
        return f"Its job has `evaluation.where: none`. For a report, {remedy}."
    if file.learner is not UNSET:
        return (
            "No evaluation has arrived. For a report, let the Learner's `evaluate` return `foglearn.class_counts(…)`."
        )
    if entry.history.newest_round < entry.job.rounds:
        return f"Its job ended before the first evaluation. {_TEST_IT}"
    if file.privacy.secure:
        return f"Too few nodes have evaluated it for secure aggregation to reveal their sum. {_TEST_IT}"
    return f"No usable evaluation has arrived; the nodes' policies may withhold `rating`. {_TEST_IT}"


def _notes(entry: JobEntry, report: ModelReport, metrics: Metrics, kept_round: int) -> Iterator[str]:
    file = entry.file
    last_round = entry.history.newest_round
    is_federated = file.evaluation.where == "federated" and entry.method.rates_model
    if not kept_round and report.round != last_round:
        yield f"These figures are from round {report.round}. The model is that of round {last_round}, which was not tested."
    if report.kind == "anomalies" and THRESHOLD in metrics:
        yield "The threshold was set on these examples. No fault was among them, so try one with `fogctl predict`."
    if report.kind == "objects" and is_detector(file.model):
        yield _min_score_note(metrics)
    if file.model.get(UNSEEN_MACHINES_KEY) and report.unseen_accuracy is UNSET:
        yield "It could not be tested on a machine left out. That takes two classes that each occur on several machines."
    if is_federated and file.privacy.dp:
        yield (
            "Differential privacy adds noise to the count, and withholds the baseline, the confusion matrix and the "
            "results by node."
        )
        return
    if is_federated and file.privacy.secure:
        yield "Secure aggregation withholds the results by node."
    elif is_federated and report.nodes:
        tested = {result.node for result in report.nodes}
        silent = [a.node for a in entry.job.assignments if a.slot >= file.held_out and a.node not in tested]
        if silent and len(tested) < MAX_REPORTED_SLOTS:
            policy = "`rating` or `class_counts`" if report.kind == "objects" else "`rating`"
            yield (
                f"No result from {format_list(silent)}. A node gives none if its policy withholds {policy}, if it "
                "holds no examples out, or if it took no part in the last evaluation."
            )
    if report.kind == "classes" and not kept_round and (note := _class_counts_note(entry, report)):
        yield note


def _min_score_note(metrics: Metrics) -> str:
    if score := chosen_min_score(metrics):
        return (
            f"The least score of {score:g} was chosen on these same photos, so expect a few more mistakes on new ones."
        )
    return (
        f"The least score is the default. Choosing one takes {MIN_OBJECTS} objects in the test photos, "
        f"{MIN_HITS} of them found."
    )


def _class_counts_note(entry: JobEntry, report: ModelReport) -> str | None:
    """Say why the confusion matrix is missing, or covers only some of the examples."""
    job, file = entry.job, entry.file
    counted = _counted_examples(report.class_metrics)
    if report.class_metrics and counted >= (report.examples or 0):
        return (
            None
            if report.class_metrics.confusion
            else f"A confusion matrix is kept for up to {MAX_MATRIX_CLASSES} classes."
        )
    if file.learner is not UNSET and not counted:
        return (
            "For a confusion matrix, let the Learner's `evaluate` return `foglearn.class_counts(labels, predictions)`."
        )
    outputs = job.classes.output_count if job.classes else 0
    if outputs > MAX_CLASSES:
        return f"Answers are counted by class for up to {MAX_CLASSES} classes."
    is_federated = file.evaluation.where == "federated"
    subject = (
        f"The results by class cover {counted} of the {report.examples}" if counted else "There is no confusion matrix"
    )
    if is_federated and file.privacy.secure:
        if file.evaluation.metrics is UNSET:
            return "It also withholds the confusion matrix, unless the job sets `evaluation.metrics: [accuracy]`."
        return f"{subject}, because its sum could reveal the classes of single nodes."
    # A node reports the classes of its training rows unless its policy forbids that.
    reports_classes = file.learner is UNSET and not file.privacy.dp and outputs <= MAX_COUNTED_CLASSES
    withholding = [a.node for a in job.assignments if a.slot >= 0 and a.examples and not a.class_counts]
    if is_federated and reports_classes and withholding:
        return f"{subject}, because the policy of {format_list(withholding)} withholds `class_counts`."
    if not file.evaluation.at_root and file.evaluation.metrics is UNSET and report.round != job.rounds:
        return f"{subject}, because the nodes count it after the last round, which this job did not reach."
    if report.examples is None:
        return "Its job did not count the test examples."
    return (
        f"{subject}. A policy may withhold `class_counts`. With some methods, it takes "
        "`evaluation.metrics: [accuracy]` in the job."
    )
