"""Chooses a job from what a data set holds, for `fogctl train`, `Fleet.train`, `foglearn.train` and the page."""

from __future__ import annotations

import re
import shlex
from collections import Counter
from collections.abc import Mapping, Sequence
from importlib.util import find_spec
from typing import Any, Final

import yaml

from fog_common import config
from fog_common.errors import ConfigError
from fog_common.ids import validate_id
from fog_common.wire.text import printable
from fog_learning.data.known import find_known_dataset
from fog_learning.job.model_traits import traits_of
from fog_learning.job.pretrained import pretrained_of
from fog_learning.job.sections import NodeSelector
from fog_learning.job.sums import UNKNOWN_KEY, UNSEEN_MACHINES_KEY
from fog_learning.job.table_format import TableFormat
from foglearn.choosing.baseline import wants_baseline
from foglearn.choosing.choice import TASKS, Answer, ChosenJob, Draft, Holding, Question, Survey, Task
from foglearn.choosing.examples import PHOTO_BASE, draft_for_examples, draft_for_private_photos, training_in_steps
from foglearn.choosing.fleet_data import survey_fleet
from foglearn.choosing.local_data import survey_this_machine
from foglearn.choosing.recorded import explain_recordings
from foglearn.choosing.tables import draft_for_table
from foglearn.client import Client
from foglearn.jobfile import to_yaml_types
from foglearn.long_work import Log
from foglearn.submission import print_note

__all__ = [
    "Answer",
    "ChosenJob",
    "Question",
    "Task",
    "announce",
    "choose_job",
    "choose_local_job",
    "plain_changes",
    "question_error",
    "require_packages",
]

MIN_MASKING_NODES: Final = 3
MAX_LISTED_ANSWERS: Final = 6
EXPORT_PACKAGES: Final = ("huggingface_hub", "torch", "transformers", "onnx", "onnxscript", "onnxruntime")


def choose_job(
    client: Client,
    dataset: str,
    *,
    label: str = "",
    task: str = "",
    name: str = "",
    nodes: Sequence[str] | NodeSelector = (),
    changes: Mapping[str, Any] | None = None,
    log: Log = lambda text: None,
) -> ChosenJob:
    """Ask the nodes what they hold under a name, and choose the job that trains on it.

    Args:
        dataset: The name of the data set on the nodes.
        label: The column of a table that the model is to predict.
        task: One of `TASKS`; by default the data decides.
        name: The name of the job and its model; by default that of the data set.
        nodes: Only these nodes; by default all that have the data set.
        changes: Values that replace the chosen ones, by dotted key.
        log: Receives a line if the nodes take a while.

    Returns:
        The job, or the question that is open.

    Raises:
        ConfigError: No node can train on the data set, or an argument does not fit it.
    """
    select = nodes if isinstance(nodes, NodeSelector) else NodeSelector(names=list(nodes))
    survey = survey_fleet(client, validate_id(dataset, "the data set"), select, log)
    return _choose(survey, label, task, name, changes or {}, select)


def choose_local_job(
    data: str, *, label: str = "", task: str = "", name: str = "", changes: Mapping[str, Any] | None = None
) -> ChosenJob:
    """Choose the job for a folder or file of this machine, or for a built-in data set, as `choose_job` does."""
    return _choose(survey_this_machine(data), label, task, name, changes or {}, NodeSelector())


def question_error(question: Question, in_python: bool = False) -> ConfigError:
    """Return the error for a question that nobody can be asked. It names the options that answer it."""

    def options(answer: Answer) -> str:
        given = {key: printable(value, 128) for key, value in (("label", answer.label), ("task", answer.task)) if value}
        if in_python:
            return ", ".join(f"{key}={value!r}" for key, value in given.items())
        return " ".join(f"--{key} {shlex.quote(value)}" for key, value in given.items())

    *others, last = question.answers
    listed = [f"{options(answer)} for {answer.text}" for answer in (*others[: MAX_LISTED_ANSWERS - 1], last)]
    more = "; another column works too" if len(listed) < len(question.answers) else ""
    return ConfigError(f"{question.text} Add {'; or '.join(listed)}{more}")


def require_packages(chosen: ChosenJob) -> None:
    """Raise ConfigError if this machine cannot prepare the job's pretrained model. The job must be valid."""
    pretrained = pretrained_of(chosen.job["model"])
    if pretrained is None or pretrained.in_registry:
        return
    if missing := [name for name in EXPORT_PACKAGES if find_spec(name) is None]:
        raise ConfigError(
            f"photos need a pretrained model, which this machine prepares once, but it lacks {', '.join(missing)}: "
            "pip install 'foglearn[models]'"
        )


def announce(chosen: ChosenJob) -> None:
    """Tell a Python program's user what was chosen. Raise ConfigError for an open question or a missing package."""
    if chosen.question is not None:
        raise question_error(chosen.question, in_python=True)
    require_packages(chosen)
    for text in (*chosen.reasons, *(f"warning: {warning}" for warning in chosen.warnings)):
        print_note(text)


def plain_changes(changes: Mapping[str, Any] | None) -> dict[str, Any]:
    """Return the argument `changes` of the Python API in the types of a job file."""
    if changes is not None and not isinstance(changes, Mapping):
        raise ConfigError(f"changes: expected a dict such as {{'data.ignore': ['id']}}, got {type(changes).__name__}")
    return dict(to_yaml_types(changes or {}, ("changes",)))


def _choose(
    survey: Survey, label: str, task: str, name: str, changes: Mapping[str, Any], select: NodeSelector
) -> ChosenJob:
    if task and task not in TASKS:
        raise ConfigError(f"--task: {config.unknown_name_message(task, list(TASKS), 'task')}")
    name = validate_id(name, "--name") if name else survey.name
    given = _with_changes({}, changes)
    given_data = _section(given, "data")
    format = config.convert(given_data.get("format") or {}, TableFormat, key="data.format")
    label = " ".join((label or str(given_data.get("label") or "")).split())
    survey.features, survey.ignore, survey.conditions = (
        config.convert(given_data.get(key) or [], list[str], key=f"data.{key}")
        for key in ("features", "ignore", "conditions")
    )
    task = task or ("anomalies" if survey.conditions else "")
    survey.wants_baseline = wants_baseline(given)
    draft = _draft(survey, label, next((known for known in TASKS if known == task), None), format)
    if isinstance(draft, Question):
        return ChosenJob(dataset=survey.name, nodes=tuple(survey.nodes), question=draft)

    given_model = _section(given, "model").get("name")
    if given_model not in (None, draft.model["name"]):
        _use_model(draft, str(given_model))
    if draft.withholds_classes and draft.traits.sums_by_class:
        _hide_class_counts(survey, draft)
    elif draft.has_scattered_class and _can_mask(survey, draft, given):
        draft.other_sections["privacy"] = {"secure_aggregation": True}
        draft.details.append("A class has too few examples on each node, so the nodes use secure aggregation.")
    is_plain = not (given.keys() & {"privacy", "loss", "retrain"} or draft.other_sections)
    if draft.has_machines and is_plain and draft.traits.sums_by_class:
        draft.model[UNSEEN_MACHINES_KEY] = True
    if draft.task == "classes" and "source" in draft.model and draft.traits.sums_by_class:
        _add_unknown(draft, given)
    job = _with_changes(_job_of(survey, draft, name, select), changes)
    explain_recordings(survey, draft)
    # The chosen quantities of a recording are without the ignored ones already. Validation refuses an ignored condition.
    if survey.ignore and "features" in draft.data and {*survey.ignore}.isdisjoint(survey.conditions):
        job["data"]["features"] = draft.data["features"]
        del job["data"]["ignore"]
    reasons = [draft.finding, *_reasons_that_hold(survey, draft, given)]
    if survey.nodes and draft.traits.learns_machines:
        contents = (
            "a rough average picture of each camera" if "source" in draft.model else "the usual values of each machine"
        )
        reasons.append(f"Whoever gets the model can read {contents} in it.")
    if changes:
        reasons.append(f"Your own values replace the chosen ones for {printable(', '.join(changes), 200)}.")
    return ChosenJob(
        dataset=survey.name,
        nodes=tuple(survey.nodes),
        task=draft.task,
        job=job,
        yaml=yaml.safe_dump(job, default_flow_style=None, sort_keys=False, allow_unicode=True, width=120),
        reasons=tuple(filter(None, reasons)),
        warnings=(*(f"left out {line}" for line in survey.left_out_lines()), *draft.warnings),
    )


def _draft(survey: Survey, label: str, task: Task | None, format: TableFormat) -> Draft | Question:
    """Leave out the nodes whose data cannot be used, and hand over to the chooser for the kind of the others."""
    if all(map(_is_private, survey.holdings)):
        if (private := draft_for_private_photos(survey, task)) is not None:
            return private
        raise ConfigError(
            f"{survey.place} has a privacy budget, so the nodes do not say what it holds, and it needs a job with "
            "privacy.dp; `fogctl docs privacy` shows one to submit"
        )
    survey.leave_out(lambda holding: "its data has a privacy budget" if _is_private(holding) else None)
    survey.leave_out(lambda holding: None if _kind(holding) else _unknown_kind_reason(holding))
    kind = Counter(map(_kind, survey.holdings)).most_common(1)[0][0]
    survey.leave_out(lambda holding: None if _kind(holding) == kind else f"it has {_kind(holding)}, and not {kind}")
    if kind == "table":
        return draft_for_table(survey, label, task, format)
    if label:
        raise ConfigError(f"--label names a column of a table, but {survey.title} holds {kind}; leave it out")
    return draft_for_examples(survey, kind, task)


def _is_private(holding: Holding) -> bool:
    if holding.recorded is not None:
        return holding.recorded.private
    # An agent announces no more than that in place of the contents.
    return holding.budget is not None or (holding.contents.open and "privacy budget" in holding.contents.problem)


def _kind(holding: Holding) -> str:
    if holding.recorded is not None and holding.recorded.kind == "sensor":
        return "table"
    return printable(holding.contents.kind or "")


def _unknown_kind_reason(holding: Holding) -> str:
    return holding.contents.problem or "it does not say what it holds; install numpy there"


def _use_model(draft: Draft, name: str) -> None:
    """Replace the chosen model, along with the keys that suit only that one."""
    traits = traits_of(name)
    keeps_base = traits.takes_base and not traits.finds_objects and "source" in draft.model
    draft.model = {"name": name, **({"source": PHOTO_BASE} if keeps_base else {})}
    draft.model_reason = ""
    if traits.needs_torch and not traits.takes_base:  # the others have suitable defaults for `train`
        draft.other_sections = training_in_steps() | draft.other_sections
    elif "privacy" not in draft.other_sections:
        draft.other_sections = {}


def _add_unknown(draft: Draft, given: Mapping[str, Any]) -> None:
    if _section(given, "model").keys() & {UNKNOWN_KEY, UNSEEN_MACHINES_KEY} or given.keys() & {"loss", "retrain"}:
        return
    draft.model[UNKNOWN_KEY] = True
    draft.details.append("It answers `unknown` to a photo that resembles none of the classes.")


def _can_mask(survey: Survey, draft: Draft, given: Mapping[str, Any]) -> bool:
    return draft.traits.sums_by_class and len(survey.holdings) >= MIN_MASKING_NODES and "privacy" not in given


def _hide_class_counts(survey: Survey, draft: Draft) -> None:
    """Change the job so that it runs where a policy withholds class counts, which the sums of `ridge` would show."""
    cause = "A node's policy withholds the size of its classes"
    if len(survey.holdings) >= MIN_MASKING_NODES:
        draft.other_sections["privacy"] = {"secure_aggregation": True}
        draft.details.append(f"{cause}, so the nodes use secure aggregation.")
    elif all(holding.has_torch for holding in survey.holdings):
        has_signals = "windows" in draft.data or survey.holdings[0].contents.kind == "sounds"
        _use_model(draft, "pretrained" if "source" in draft.model else "cnn" if has_signals else "mlp")
        draft.model_reason = f"{cause}, which `ridge` would show, so the model is `{draft.model['name']}`."
    else:
        raise ConfigError(
            f"a node's policy withholds the size of the classes in {survey.title}, so training needs secure aggregation "
            f"among {MIN_MASKING_NODES} nodes or more, or torch on all nodes: pip install 'foglearn[torch]'"
        )


def _is_federated(survey: Survey, draft: Draft) -> bool:
    """Whether the nodes evaluate. A well-known data set has its own test part, on which its results are compared."""
    has_one_copy = survey.is_local or find_known_dataset(survey.name) is not None
    return draft.task == "anomalies" or not has_one_copy


def _job_of(survey: Survey, draft: Draft, name: str, select: NodeSelector) -> dict[str, Any]:
    data: dict[str, Any] = {"name": survey.name}
    # Otherwise submitting the job finds out whether the nodes have their own examples, or copies of the same ones.
    has_own_examples = len(survey.holdings) == 1 or any(holding.recorded for holding in survey.holdings)
    if has_own_examples and _is_federated(survey, draft) and not survey.is_built_in:
        data["local"] = True
    job: dict[str, Any] = {"name": name, "method": {"name": "fedavg"}, "model": draft.model, "data": data | draft.data}
    if draft.task in ("numbers", "forecast"):
        job["loss"] = "mse"
    job |= draft.other_sections
    if survey.nodes:
        job["nodes"] = {"select": {"names": survey.nodes}}
    elif select != NodeSelector():
        keys = {"names": select.names, "tier": select.tier, "site": select.site, "labels": select.labels}
        job["nodes"] = {"select": {key: value for key, value in keys.items() if value}}
    if _is_federated(survey, draft) and not draft.traits.learns_machines:
        job["evaluation"] = {"where": "federated"}
    return job


def _reasons_that_hold(survey: Survey, draft: Draft, given: Mapping[str, Any]) -> list[str]:
    """Leave out the sentences on values that the user has replaced. Most of them name their key after `--set`."""
    has_other_features = _has_key(given, "model.features") or _has_key(given, "model.random_features")
    model_reason = f"It is `{draft.model['name']}`." if has_other_features else draft.model_reason
    evaluation_reason = "" if _has_key(given, "evaluation.holdout") else _evaluation_reason(survey, draft)
    return [
        reason
        for reason in (model_reason, *draft.details, evaluation_reason)
        if not any(_has_key(given, key) for key in re.findall(r"--set ([\w.]+)=", reason))
    ]


def _section(job: Mapping[str, Any], name: str) -> dict[str, Any]:
    section = job.get(name)
    return section if isinstance(section, dict) else {}


def _has_key(document: object, dotted_key: str) -> bool:
    key, _, rest = dotted_key.partition(".")
    return isinstance(document, Mapping) and key in document and (not rest or _has_key(document[key], rest))


def _evaluation_reason(survey: Survey, draft: Draft) -> str:
    if draft.traits.learns_machines and "source" in draft.model:
        return "Each photo is compared with the others, which sets the threshold. Photos in test/ only test the model."
    if draft.traits.learns_machines:
        return "Each fifth of the recording is compared with the rest, and the threshold keeps a margin above that."
    part = "The latest fifth" if "windows" in draft.data else "A fifth"
    if draft.task == "anomalies":
        return f"{part} sets the threshold, so that 1 % of it raises an alarm; --set evaluation.false_alarms=… changes that."
    return f"{part} is kept back to test the model, unless the data has a test part."


def _with_changes(job: dict[str, Any], changes: Mapping[str, Any]) -> dict[str, Any]:
    return config.Document(job, "").with_overrides("--set", changes).root
