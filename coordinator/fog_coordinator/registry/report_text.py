"""Puts the figures of a model's report into sentences, for someone who is no expert. Does no I/O."""

from __future__ import annotations

from math import sqrt
from typing import Final

from msgspec import UNSET, Struct
from msgspec.structs import replace

from fog_common.wire.api.baselines import Baseline
from fog_common.wire.api.class_metrics import DetectionMetrics
from fog_common.wire.api.reports import ModelReport, NodeResult
from fog_common.wire.text import format_count, format_list
from fog_learning.core.evaluation.average_precision import MAP50
from fog_learning.core.evaluation.noisy_accuracy import Z_95

MIN_TELLING_EXAMPLES: Final = 30
MAX_TELLING_INTERVAL: Final = 0.2
"""A result on fewer examples, or an accuracy with a wider interval, is said to mean little."""
MAX_UNSEEN_LOSS: Final = 0.05
MAX_NAMED_MISTAKES: Final = 3
MAX_NAMED_NODES: Final = 4
NOT_BEATEN_REMEDY: Final = "The model is no better than that; try another model or more data."


class Wording(Struct, frozen=True, kw_only=True):
    """The words for what a model works on."""

    examples: str = "examples"
    """What its examples are called, such as `photos`."""
    target: str = ""
    """The column that it predicts, if that is known."""
    metric_title: str = ""
    """The title of the metric by which it is judged, such as `return of the team`."""


def wilson_interval(share: float, examples: int, z: float = Z_95) -> tuple[float, float]:
    """Return the score interval of Wilson (1927), by default at 95 %, for a share among at least one example."""
    weight = z**2 / examples
    centre = (share + weight / 2) / (1 + weight)
    half_width = sqrt(weight * share * (1 - share) + weight**2 / 4) / (1 + weight)
    return (0.0 if share == 0 else centre - half_width, 1.0 if share == 1 else centre + half_width)


def with_sentences(report: ModelReport, wording: Wording) -> ModelReport:
    """Return the report with its summary and findings, and with a first note if it rests on too few examples."""
    report = replace(report, nodes=tuple(replace(node, text=_node_text(report, node)) for node in report.nodes))
    findings = (
        _detector_sentence(report),
        _unseen_sentence(report),
        _baseline_sentence(report.baseline),
        _mistakes_sentence(report),
        _nodes_sentence(report),
    )
    return replace(
        report,
        summary=_summary(report, wording),
        findings=tuple(filter(None, findings)),
        notes=(*_too_few_notes(report, wording), *report.notes),
    )


def _percent(share: float) -> str:
    """Format a share in whole per cent, with decimals where that would turn a few into none or most into all."""
    for decimals in range(4):
        text = f"{100 * share:.{decimals}f}"
        if share in (0, 1) or 0 < float(text) < 100:
            break
    return text


def _number(value: float) -> str:
    return f"{value:.0f}" if 1000 <= abs(value) < 1e12 else f"{value:.3g}"


def _summary(report: ModelReport, wording: Wording) -> str:
    if report.kind == "none" or report.value is None:
        return "This model has not been tested."
    tested = f"{report.examples} test {wording.examples}" if report.examples else f"the test {wording.examples}"
    if report.kind == "classes" and report.accuracy is not None:
        share = f"{_percent(report.accuracy)} %"
        if report.interval is None:
            return f"{share} of {tested} right."
        likely = f"likely {_percent(report.interval[0])} to {_percent(report.interval[1])} %"
        if report.right is None:
            return f"About {share} of {tested} right ({likely})."
        return f"{report.right} of {tested} right ({share}; {likely})."
    if report.kind == "numbers":
        unit = f"the unit of {wording.target}" if wording.target else "the label's unit"
        return f"Typically off by {_number(report.value)}, in {unit} (rmse on {tested})."
    if report.kind == "anomalies" and report.examples and report.false_alarms is not None:
        alarms = format_count(report.false_alarms, "false alarm")
        share = _percent(report.false_alarms / report.examples)
        return f"{alarms} among {report.examples} normal test {wording.examples} ({share} %)."
    if report.kind == "anomalies":
        return f"The mean anomaly score of {tested} is {_number(report.value)}."
    if report.detection_metrics is not None:
        return _detector_summary(report.detection_metrics, tested)
    if report.examples:
        return f"{_metric_name(report.metric)} on {tested} is {report.value:.4g}."
    return f"The {wording.metric_title or report.metric} is {report.value:.4g}."


def _metric_name(name: str) -> str:
    return "The loss" if name == "rated_loss" else f"The {name}"


def _detector_summary(detection: DetectionMetrics, tested: str) -> str:
    objects = sum(info.objects for info in detection.classes)
    hits = sum(info.hits for info in detection.classes)
    wrong = sum(info.boxes for info in detection.classes) - hits
    share = f" ({_percent(hits / objects)} %)" if objects else ""
    return (
        f"{hits} of {objects} objects found{share} in {tested}, with {wrong} wrong {'box' if wrong == 1 else 'boxes'}."
    )


def _detector_sentence(report: ModelReport) -> str | None:
    if (detection := report.detection_metrics) is None:
        return None
    missed = sum(info.objects - info.hits for info in detection.classes)
    sentence = f"It reports boxes from a score of {detection.min_score:g}, and then misses {missed} of the objects."
    if report.metric == MAP50:
        sentence += f" Its mAP50, which covers all scores, is {report.value:.2f}; the best possible is 1."
    return sentence


def _unseen_sentence(report: ModelReport) -> str | None:
    if report.unseen_accuracy is UNSET:
        return None
    sentence = f"On machines that were left out of training, {_percent(report.unseen_accuracy)} % are right."
    if report.unseen_accuracy < (report.accuracy or 0.0) - MAX_UNSEEN_LOSS:
        sentence += " Expect that on a new machine, or record its classes too."
    return sentence


def _baseline_sentence(baseline: Baseline | None) -> str | None:
    if baseline is None:
        return None
    best = baseline.predictions[0]
    if baseline.metric == "accuracy":
        result = f"gets {_percent(best.value)} % right"
    elif baseline.metric == "rmse":
        result = f"is off by {_number(best.value)}"
    else:
        result = f"gets {baseline.metric} {best.value:.2f}, and the model {baseline.model_value:.2f}"
    sentence = f"Baseline: always answering {best.title} {result}."
    return sentence if baseline.beaten else f"{sentence} {NOT_BEATEN_REMEDY}"


def _mistakes_sentence(report: ModelReport) -> str | None:
    """Name the most confused pairs of classes. Without a confusion matrix, name the classes that are missed most."""
    if report.confused:
        pairs = (
            f"{pair.true} taken for {pair.predicted} ({'once' if pair.count == 1 else f'{pair.count} times'})"
            for pair in report.confused[:MAX_NAMED_MISTAKES]
        )
        return f"Most confused: {', '.join(pairs)}."
    found: list[tuple[str, int, int]] = []
    if report.class_metrics:
        found = [
            (info.name, round((info.recall or 0.0) * info.examples), info.examples)
            for info in report.class_metrics.classes
        ]
    elif report.detection_metrics and len(report.detection_metrics.classes) > 1:
        found = [(info.name, info.hits, info.objects) for info in report.detection_metrics.classes]
    missed = sorted((entry for entry in found if entry[1] < entry[2]), key=lambda entry: entry[1] / entry[2])
    texts = [f"{name} ({hits} of {total} found)" for name, hits, total in missed[:MAX_NAMED_MISTAKES]]
    return f"Most missed: {', '.join(texts)}." if texts else None


def _node_text(report: ModelReport, node: NodeResult) -> str:
    if report.kind != "classes" or report.metric != "accuracy":
        return _number(node.value)
    share = f"{_percent(node.value)} %"
    # A Learner may compute its accuracy over something else than its examples.
    if node.examples is None or abs(node.value * node.examples - round(node.value * node.examples)) > 0.01:
        return share
    return f"{round(node.value * node.examples)} of {node.examples} ({share})"


def _nodes_sentence(report: ModelReport) -> str | None:
    if len(report.nodes) < 2:
        return None
    subjects = {"accuracy": "By node", "rmse": "Error by node", "mean_score": "Mean anomaly score by node"}
    subject = subjects.get(report.metric, f"{_metric_name(report.metric)} by node")
    listed = format_list([f"{node.node} {node.text}" for node in report.nodes], MAX_NAMED_NODES)
    return f"{subject}, the {'highest' if report.kind == 'anomalies' else 'worst'} first: {listed}."


def _too_few_notes(report: ModelReport, wording: Wording) -> list[str]:
    if report.examples is None or report.kind == "none":
        return []
    interval = report.interval
    is_wide = interval and report.right is not None and interval[1] - interval[0] > MAX_TELLING_INTERVAL
    if report.examples >= MIN_TELLING_EXAMPLES and not is_wide:
        return []
    return [f"With so few test {wording.examples}, this result means little. Add more before you rely on it."]
