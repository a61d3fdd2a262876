"""Chooses the job for data that comes as whole examples: photos, sounds and arrays."""

from __future__ import annotations

from collections import Counter
from collections.abc import Mapping
from math import prod
from typing import Any, Final

from fog_common.errors import ConfigError
from fog_common.wire.text import format_list
from fog_learning.job.model_traits import BASELINE
from fog_learning.job.sums import MIN_EXAMPLES
from fog_learning.models.spectral_layout import MIN_LENGTH, spectral_width
from fog_learning.models.sums import MAX_FEATURES
from foglearn.choosing.choice import (
    Draft,
    Holding,
    Survey,
    Task,
    default_model,
    is_scattered,
    names_text,
    power_of_two_below,
)

PHOTO_BASE: Final = "facebook/dinov2-small"
MIN_PHOTOS: Final = 100
MIN_GOOD_EXAMPLES: Final = 500
"""The examples over all nodes from which the threshold for anomalies holds."""
MAX_SMALL_IMAGE_VALUES: Final = 1024
MAX_RANDOM_FEATURES: Final = 1024
MAX_TABLE_RANDOM_FEATURES: Final = 256
MIN_TABLE_RANDOM_FEATURES: Final = 128
PRIVATE_EPSILON: Final = 2.0
MAX_BUDGET_SHARE: Final = 0.25
NO_TUNING: Final = "which needs no tuning"
ROUGH_THRESHOLD: Final = "a threshold from"
"""The start of the warning about too few normal examples."""
_NOUNS: Final = {"photos": "photos", "sounds": "sound clips", "arrays": "examples"}


def draft_for_examples(survey: Survey, kind: str, task: Task | None) -> Draft:
    """Return the job for photos, sounds or arrays. Raise ConfigError if they do not allow the task."""
    task = _decide_task(survey, kind, task)
    if task != "anomalies":
        survey.leave_out(lambda holding: _lack_of_labels(holding, task))
    if kind == "photos":
        survey.leave_out(lambda holding: None if holding.has_onnx else _lacks_onnx(survey))
    count = sum(holding.contents.rows + holding.contents.test_rows for holding in survey.holdings)
    subject = f"{survey.place} has {count} {_NOUNS[kind]}"
    if task == "boxes":
        finding = f"{subject} with boxes around {_classes_text(survey)}, so the model learns to find and count them."
        return Draft(task, {"name": "detector"}, finding, "It is a `detector` on the pretrained ResNet-50.")

    draft = _draft_with_model(survey, kind, task)
    if task == "classes":
        draft.finding = f"{subject} in {_classes_text(survey)}, so the model learns to tell these apart."
        draft.withholds_classes = not survey.is_built_in and not all(each.contents.counts for each in survey.holdings)
        counts = ([each.contents.counts.get(name, 0) for each in survey.holdings] for name in _class_counts(survey))
        draft.has_scattered_class = any(map(is_scattered, counts))
        if kind == "photos" and count < MIN_PHOTOS:
            draft.warnings.append(f"{count} photos are few, and the test on a fifth of them says little; add more")
    elif task == "numbers":
        draft.finding = f"{subject} with a number each, so the model learns to predict that."
    else:
        which = "The training photos are" if draft.model["name"] == BASELINE else "They are"
        draft.finding = f"{subject}. {which} taken as normal, except for folders of faults, and the model learns to report what looks different."
        if _class_number(survey) < 2:
            where = "an array `y`" if kind == "arrays" else "a folder for each class"
            draft.details.append(f"To tell classes apart instead, give it {where}.")
        if draft.model["name"] != BASELINE:
            draft.warnings += few_normal_examples(count, _NOUNS[kind])
        elif 0 < count < MIN_EXAMPLES:
            raise ConfigError(f"{subject}, and a baseline needs at least {MIN_EXAMPLES}; add more")
    return draft


def few_normal_examples(count: int, noun: str) -> list[str]:
    """Return the warning about a threshold that rests on too few examples, if it does."""
    if count >= MIN_GOOD_EXAMPLES:
        return []
    return [
        f"{ROUGH_THRESHOLD} {count} {noun} is rough, so expect false alarms; "
        f"collect about {MIN_GOOD_EXAMPLES} in all, under every condition that is normal"
    ]


def table_random_features(rows_by_node: Mapping[str, int], width: int) -> dict[str, int]:
    """Return the key that lets `ridge` learn more than a line from rows, if every node has enough of them."""
    count = min(MAX_TABLE_RANDOM_FEATURES, power_of_two_below(min(rows_by_node.values()) / 3))
    is_useful = count >= MIN_TABLE_RANDOM_FEATURES and width <= count
    return {"random_features": count} if is_useful else {}


def draft_for_private_photos(survey: Survey, task: Task | None) -> Draft | None:
    """Return the job for a camera's recording with classes under a privacy budget, or None for other private data."""
    recorded = [holding.recorded for holding in survey.holdings if holding.recorded is not None]
    classes = recorded_classes(survey)
    has_photos = len(recorded) == len(survey.holdings) and all(dataset.kind == "camera" for dataset in recorded)
    if not has_photos or len(classes) < 2 or task not in (None, "classes"):
        return None
    needs_torch = "training with differential privacy needs torch there: pip install 'foglearn[torch,privacy]'"
    survey.leave_out(lambda holding: None if holding.has_torch else needs_torch)
    budgets = [holding.budget for holding in survey.holdings if holding.budget is not None]
    epsilon = max(0.1, min([PRIVATE_EPSILON, *(MAX_BUDGET_SHARE * budget for budget in budgets)]))
    return Draft(
        "classes",
        {"name": "cnn", "input_shape": [3, 64, 64], "classes": len(classes)},
        f"{survey.place} has photos of {names_text(classes)}, so the model learns to tell these apart.",
        "It is a small `cnn`, because the camera has a privacy budget, and `ridge` gives no differential privacy.",
        data={"scale": {"shift": [0], "divide": [255]}},
        other_sections={
            "method": {"name": "fedavg", "local_steps": 30},
            "train": {"rounds": 20, "optimizer": "adam", "lr": 0.003},
            "privacy": {"dp": {"epsilon": epsilon, "classes": classes}},
        },
        details=[
            "Training spends a part of the privacy budget for good.",
            f"That part is ε {epsilon:g}; --set privacy.dp.epsilon=… changes it.",
        ],
    )


def recorded_classes(survey: Survey) -> list[str]:
    datasets = (holding.recorded for holding in survey.holdings if holding.recorded is not None)
    recordings = (recording for dataset in datasets for recording in dataset.recordings)
    return sorted({each.class_name for each in recordings if each.state in ("complete", "stopped")} - {""})


def _class_counts(survey: Survey) -> dict[str, int]:
    """Return the examples in each class that the nodes name, without the classes that are empty."""
    total = Counter[str]()
    for holding in survey.holdings:
        if holding.contents.labels in ("classes", "boxes"):
            total.update(holding.contents.counts)
    return dict(+total)


def _class_number(survey: Survey) -> int:
    """Return the number of classes. A node names only the first few, or none if its policy withholds them."""
    contents = [holding.contents for holding in survey.holdings if holding.contents.labels in ("classes", "boxes")]
    unnamed = [each.classes for each in contents if each.classes > len(each.counts)]
    return max(len(_class_counts(survey)), len(recorded_classes(survey)), *unnamed)


def _classes_text(survey: Survey) -> str:
    number, names = _class_number(survey), list(_class_counts(survey))
    text = "1 class" if number == 1 else f"{number} classes"
    has_names = len(names) == number and not all(name.isdecimal() for name in names)
    return f"{text} ({names_text(names)})" if has_names else text


def _decide_task(survey: Survey, kind: str, wanted: Task | None) -> Task:
    labels = {holding.contents.labels for holding in survey.holdings}
    rows = sum(holding.contents.rows for holding in survey.holdings)
    possible: list[Task] = []
    if "boxes" in labels:
        possible.append("boxes")
    elif "numbers" in labels:
        possible.append("numbers")
    elif _class_number(survey) > 1:
        possible.append("classes")
        if kind == "arrays":  # whole numbers that hardly repeat are a measurement
            possible.insert(0 if _class_number(survey) > max(20, rows / 3) else 1, "numbers")
    if "boxes" not in labels:
        possible.append("anomalies")
    if wanted is not None and wanted not in possible:
        raise ConfigError(
            f"--task {wanted}: the {_NOUNS[kind]} of {survey.title} allow only {' or '.join(possible)}; "
            "`fogctl docs train-on-your-data` shows what each task needs"
        )
    return wanted or possible[0]


def _lack_of_labels(holding: Holding, task: Task) -> str | None:
    suitable = ("numbers", "classes") if task == "numbers" else (task,)
    return None if holding.contents.labels in suitable else f"its examples have no {task}"


def _lacks_onnx(survey: Survey) -> str:
    if survey.is_local:
        return "training on photos needs the extra `models`: pip install 'foglearn[models]'"
    return "photos need ONNX Runtime there: pip install 'foglearn[serve]'"


def _draft_with_model(survey: Survey, kind: str, task: Task) -> Draft:
    """Return a draft with the model and the reason for it, but without the finding."""
    is_inspection = (kind, task) == ("photos", "anomalies")
    name = BASELINE if is_inspection else default_model(task)

    def draft(keys: dict[str, Any], features: str) -> Draft:
        return Draft(task, {"name": name, **keys}, "", f"It is `{name}` on {features}, {NO_TUNING}.")

    if kind == "photos":
        return draft({"source": PHOTO_BASE}, "what the pretrained DINOv2 sees in a photo")
    if kind == "sounds":
        return draft({}, "the spectrum of each clip")
    shapes = {holding.contents.shape for holding in survey.holdings}
    if len(shapes) > 1:
        listed = format_list([f"{list(each.contents.shape)} on {each.node}" for each in survey.holdings])
        raise ConfigError(f"the examples of {survey.title} differ in shape: {listed}; choose nodes with --node …")
    shape = shapes.pop()
    rows_by_node = {holding.node: holding.contents.rows for holding in survey.holdings}
    if len(shape) == 2 and shape[1] >= MIN_LENGTH and spectral_width(*shape) <= MAX_FEATURES:
        signals = draft({}, "the level and the spectrum of each signal")
        signals.details.append("If the order of the values matters more, use --set model.features=values.")
        return signals
    is_image = len(shape) == 3
    has_torch = all(holding.has_torch for holding in survey.holdings)
    if prod(shape) > MAX_FEATURES or (is_image and prod(shape) > MAX_SMALL_IMAGE_VALUES and has_torch):
        return _network_draft(survey, task, shape)
    if task == "anomalies":
        return draft({}, "the values")
    if is_image and prod(shape) <= MAX_SMALL_IMAGE_VALUES:
        count = min(MAX_RANDOM_FEATURES, power_of_two_below(sum(rows_by_node.values()) / 4))
        return draft({"random_features": count}, "the pixels and random combinations of them")
    return draft({} if survey.is_built_in else table_random_features(rows_by_node, prod(shape)), "the values")


def _network_draft(survey: Survey, task: Task, shape: tuple[int, ...]) -> Draft:
    """Return a draft with a network that trains in steps, for examples that are too large for a model from sums."""
    needs_torch = f"examples of {prod(shape)} values need torch: pip install 'foglearn[torch]'"
    survey.leave_out(lambda holding: None if holding.has_torch else needs_torch)
    name = "autoencoder" if task == "anomalies" else "cnn" if len(shape) in (2, 3) else "mlp"
    draft = Draft(
        task,
        {"name": name},
        "",
        f"It is a small `{name}`, because the examples are too large for the models that need no tuning.",
        other_sections=training_in_steps(),
    )
    if len(shape) == 3:
        draft.details.append("As image files they would get a pretrained model, which is usually far better.")
    return draft


def training_in_steps() -> dict[str, Any]:
    """Return the section that suits most small networks."""
    return {"train": {"rounds": 30, "local_epochs": 1, "optimizer": "adam", "lr": 0.001}}
