"""Turns a model's outputs into an answer for each row, and adds up how well the answers agree with any labels."""

from __future__ import annotations

from collections import Counter
from collections.abc import Collection, Mapping, Sequence
from dataclasses import replace
from math import nan, sqrt
from typing import Any, Final

import numpy as np

from fog_common.errors import ConfigError
from fog_common.wire.api.jobs import ModelCard
from fog_common.wire.data.anomalies import ANOMALY_OUTPUT, BOX_OUTPUT, SCORE_OUTPUT
from fog_common.wire.data.baselines import MACHINE_OUTPUT
from fog_common.wire.serving.deployment import Signature
from fog_learning.core.arrays import Array
from fog_learning.data.labels import IGNORED_LABEL, label_for_model, normalise_label
from fog_learning.data.merged_classes import spelling_key
from fog_learning.data.tables.column_roles import format_column_names
from fog_learning.data.tables.prediction import PredictionInputs
from fog_learning.serving.inference.baseline_answers import baseline_answers, baseline_fields
from fog_learning.serving.inference.flat_answers import is_anomaly_detector, locates_anomalies, rounded_box
from fog_learning.serving.inference.flat_boxes import flat_boxes
from foglearn.prediction import Prediction

Answer = dict[str, Any]
NO_OBJECTS: Final = "nothing found"


def counts_text(counts: Mapping[str, int]) -> str:
    """Format the counts as in "2 cat, 1 dog"."""
    return ", ".join(f"{count} {name}" for name, count in counts.items() if count) or NO_OBJECTS


class Scoring:
    """Gives the answers of each batch. All have `row` and `answer`, and more depending on the kind of model.

    | kind | an answer also has | `totals` has, besides `rows` |
    |---|---|---|
    | classifier | `scores`, and its label as `truth` | `accuracy` on the `labelled` rows, or None |
    | regression | | `rmse` on the `labelled` rows, or None |
    | a class for each token or pixel | | `label_accuracy` on the `labelled` ones |
    | anomaly model | `score`, `anomaly`, and perhaps `box` or `causes` | `anomalies` |
    | detector | the fields of `flat_boxes` | `counts` |
    """

    def __init__(self, card: ModelCard | None = None) -> None:
        self.totals: dict[str, Any] = {"rows": 0}
        self.notes: list[str] = []
        self._card = card
        self._total = 0.0
        self._sums: Counter[str] = Counter()
        self._labels: set[str] = set()

    def answers(self, samples: PredictionInputs, prediction: Prediction) -> list[Answer]:
        signature, output = prediction.signature, prediction.output
        assert signature
        has_rows = output.shape[:1] == (len(samples.names),)
        if prediction.boxes is not None:
            answers = self._boxes(samples, prediction)
        elif has_rows and is_anomaly_detector(signature):
            answers = self._anomalies(samples, signature, prediction.outputs)
        elif self._card and self._card.inputs and self._card.inputs.label_shape:
            answers = self._label_maps(samples, output)
        else:
            if not has_rows:  # the output is then one answer for all rows
                samples, output = PredictionInputs(samples.x, names=("all",)), output[None]
            output = output.reshape(len(output), output.size // len(output))
            classes, predicted = prediction.classes, prediction.labels
            if label := signature.label:  # the model outputs each row's class itself
                classes = classes or label.values
                predicted = predicted or [str(value) for value in output.ravel().tolist()]
                if not {*samples.labels} <= {"", *classes}:  # a file may have its labels in place of their names
                    samples = replace(samples, labels=tuple(label.class_names(samples.labels, classes)))
            if predicted and len(predicted) == len(output):
                answers = self._classes(samples, classes, predicted, prediction.probabilities)
            else:
                answers = self._values(samples, output)
        self.totals["rows"] += len(answers)
        return answers

    def _add_mean(self, name: str, total: float, count: int, labelled: int) -> float | None:
        """Add a batch to a mean over all batches, and return that."""
        self._total += total
        self._sums.update(count=count, labelled=labelled)
        mean = self._total / self._sums["count"] if self._sums["count"] else None
        self.totals |= {name: mean, "labelled": self._sums["labelled"]}
        return mean

    def _boxes(self, samples: PredictionInputs, prediction: Prediction) -> list[Answer]:
        photos = [flat_boxes(boxes, prediction.classes) for boxes in prediction.boxes or ()]
        for photo in photos:
            self._sums.update(photo["counts"])
        self.totals["counts"] = {name: self._sums[name] for name in prediction.classes}
        return [
            {"row": row, "answer": counts_text(photo["counts"]), **photo}
            for row, photo in zip(samples.names, photos, strict=True)
        ]

    def _anomalies(self, samples: PredictionInputs, signature: Signature, outputs: dict[str, Array]) -> list[Answer]:
        scores, anomalies = outputs[SCORE_OUTPUT].tolist(), outputs[ANOMALY_OUTPUT].tolist()
        self.totals["anomalies"] = self.totals.get("anomalies", 0) + sum(anomalies)
        answers = [
            {"row": row, "answer": "anomaly" if anomaly else "normal", "score": score, "anomaly": anomaly}
            for row, score, anomaly in zip(samples.names, scores, anomalies, strict=True)
        ]
        if locates_anomalies(signature):
            for answer, box in zip(answers, outputs[BOX_OUTPUT].tolist(), strict=True):
                answer["box"] = rounded_box(box)
        if signature.baselines and signature.image:
            for answer, number in zip(answers, outputs[MACHINE_OUTPUT].tolist(), strict=True):
                answer.update(baseline_fields(signature.baselines, number), ratio=answer["score"])
        elif signature.baselines:
            explained = baseline_answers(signature, {name: array.tobytes() for name, array in outputs.items()})
            for answer, fields in zip(answers, explained, strict=True):
                answer.update(fields)
        return answers

    def _label_maps(self, samples: PredictionInputs, classes: Array) -> list[Answer]:
        labels = np.full(classes.shape, IGNORED_LABEL) if samples.targets is None else samples.targets
        if labels.shape != classes.shape:
            raise ConfigError(
                f"the file has labels of shape {labels.shape[1:]} per sample, the model {classes.shape[1:]}; "
                "leave them out"
            )
        hits = (classes == labels)[labels != IGNORED_LABEL]
        self._add_mean("label_accuracy", int(hits.sum()), hits.size, hits.size)
        return [{"row": row, "answer": answer} for row, answer in zip(samples.names, classes.tolist(), strict=True)]

    def _classes(
        self, samples: PredictionInputs, classes: tuple[str, ...], predicted: list[str], probabilities: Array | None
    ) -> list[Answer]:
        scores = [()] * len(predicted) if probabilities is None else probabilities.tolist()
        answers: list[Answer] = [
            {"row": row, "answer": name, "scores": dict(zip(classes, row_scores, strict=False))}
            for row, name, row_scores in zip(samples.names, predicted, scores, strict=True)
        ]
        self._labels |= {*samples.labels} - {""}
        class_by_label, self.notes = _match_labels_to_classes(self._labels, classes)
        labelled = right = 0
        if self._labels and not {*classes} & {*class_by_label.values()} and (reason := self._unrated(samples, classes)):
            self.notes = [reason]
        else:
            for answer, label in zip(answers, samples.labels, strict=False):
                if label:
                    truth = answer["truth"] = class_by_label[label]
                    labelled += 1
                    right += truth == answer["answer"]
        self._add_mean("accuracy", right, labelled, labelled)
        return answers

    def _unrated(self, samples: PredictionInputs, classes: tuple[str, ...]) -> str | None:
        """Return why labels that name no class are no reason to count the answers as wrong, if they are not."""
        card = self._card
        if card and card.version1 and not (card.inputs and card.inputs.classes):
            return (
                f"{card.job} stores no class names, so the answers are their numbers, in alphabetical order; "
                "--trained-on gives the names"
            )
        labelled_files = ((name, label) for name, label in zip(samples.names, samples.labels, strict=False) if label)
        if (
            all(label in map(normalise_label, name.split("/")[:-1]) for name, label in labelled_files)
            and samples.labels
        ):
            return f"no folder is named after a class ({format_column_names(classes)}), so the answers are not checked"
        return None

    def _values(self, samples: PredictionInputs, outputs: Array) -> list[Answer]:
        """An answer is a value in the unit of the target, or a list of them."""
        values = outputs[:, 0] if outputs.shape[1] == 1 else outputs
        errors = np.full((len(values), 1), nan)
        if samples.targets is not None and values.dtype != object:
            if samples.targets.size == values.size:
                with np.errstate(all="ignore"):
                    errors = np.square(values - samples.targets.reshape(values.shape)).reshape(len(values), -1)
            elif self._card:  # without a card, it may be a classifier that does not name its classes
                raise ConfigError(
                    f"the file has {samples.targets[0].size} target values per sample, "
                    f"but the model outputs {outputs.shape[1]}; leave them out"
                )
        is_known = ~np.isnan(errors)
        mean = self._add_mean("rmse", float(errors[is_known].sum()), int(is_known.sum()), int(is_known.any(1).sum()))
        self.totals["rmse"] = mean and sqrt(mean)
        return [
            {"row": row, "answer": value.ravel().tolist() if isinstance(value, np.ndarray) else value}
            for row, value in zip(samples.names, values.tolist(), strict=True)
        ]


def _match_labels_to_classes(labels: Collection[str], classes: Sequence[str]) -> tuple[dict[str, str], list[str]]:
    """Map each label to the class from which it differs only in spelling, or to itself. Also return notes."""
    keys = {name: spelling_key(name).casefold() for name in {*labels, *classes}}
    key_counts = Counter(keys[name] for name in classes)
    class_by_key = {keys[name]: name for name in classes if key_counts[keys[name]] == 1}
    unmatched_labels = sorted({*labels} - {*classes})
    class_by_label = {label: class_by_key[keys[label]] for label in unmatched_labels if keys[label] in class_by_key}
    notes = []
    if class_by_label:
        notes.append(
            "the labels are taken whatever their letter case: "
            f"{format_column_names((f'{label} as {name}' for label, name in class_by_label.items()), 3)}"
        )
    class_by_label |= {
        label: name for label in unmatched_labels if (name := label_for_model(label, classes)) in classes
    }
    if unknown := [repr(label) for label in unmatched_labels if label not in class_by_label]:
        notes.append(
            f"the model does not know the labels {format_column_names(unknown)}, whose rows count as wrong; "
            f"its classes are {format_column_names(classes)}"
        )
    return {label: class_by_label.get(label, label) for label in labels}, notes
