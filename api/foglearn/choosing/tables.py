"""Chooses the label, the task and the columns of a table, and the job if each row is an example."""

from __future__ import annotations

from typing import Any, Final

from fog_common import config
from fog_common.errors import ConfigError
from fog_common.grouping import grouped
from fog_common.wire.data.name_words import NO_MARKS, faulty_values, is_fault_mark, may_mark_faults, split_words
from fog_common.wire.text import printable
from fog_learning.job.table_format import TableFormat
from foglearn.choosing.baseline import suits_baseline, use_baseline
from foglearn.choosing.choice import Answer, Draft, Question, Survey, Task, default_model, is_scattered, names_text
from foglearn.choosing.examples import NO_TUNING, few_normal_examples, recorded_classes, table_random_features
from foglearn.choosing.recorded import recorded_quantities
from foglearn.choosing.series import MAX_WINDOW_VALUES, MIN_STEADY_ROWS, MIN_STEP, WINDOW_ROWS, draft_for_series
from foglearn.choosing.table_facts import TableFacts, read_table_facts

MAX_ANSWERS: Final = 30
_REASONS: Final = {
    "identifier": "only numbers or names the rows",
    "counter": "only counts",
    "time": "is a time",
    "empty": "is mostly or wholly missing",
    "constant": "never changes",
    "leak": "gives the label away",
    "label": "looks like a label",
    "mark": "marks faults",
    "text": "holds words",
    "quality": "marks bad readings",
}


def draft_for_table(survey: Survey, label: str, task: Task | None, format: TableFormat) -> Draft | Question:
    """Return the job for a table, or the question for its label. Raise ConfigError if label and task do not fit."""
    if task == "boxes":
        raise ConfigError(f"--task boxes: {survey.title} is a table, and boxes need labelled photos")
    if survey.is_recorded and not label and task is None and len(recorded_classes(survey)) < 2:
        task = "anomalies"
    if task == "anomalies" and label == NO_MARKS:
        label = ""
    facts = read_table_facts(survey, label, format)
    if not facts.summaries:
        return _draft_without_statistics(survey, label, task)
    if label and label not in facts.names:
        if len(in_other_case := [name for name in facts.names if name.casefold() == label.casefold()]) == 1:
            return draft_for_table(survey, in_other_case[0], task, format)
        if not facts.is_long:
            names = [printable(name, 64) for name in facts.names]
            raise ConfigError(f"--label {printable(label, 64)}: {config.unknown_name_message(label, names, 'column')}")
        draft = draft_for_series(survey, facts, label, task or "forecast", [])  # the label is one of its quantities
        draft.data["label"] = label
        _leave_out(draft, survey, _left_out_columns(facts, label, draft.task, uses_windows=True))
        return draft
    if not label and task is None and facts.label and facts.has_one_class:
        task = "anomalies"
    given_label, label = label, facts.label
    if label and task != "anomalies":
        survey.leave_out(lambda holding: _lacks_label(facts, holding.node, label))
        facts = TableFacts({node: summary for node, summary in facts.summaries.items() if label in summary.columns})
        task = _task_for_label(facts, label, task)
    elif task != "anomalies":
        question = _ask_for_label(survey, facts, task)
        if len(question.answers) > 1:
            return question
        (answer,) = question.answers
        if answer.label:
            return draft_for_table(survey, answer.label, answer.task or None, format)
        task = "anomalies"
    assert task is not None

    has_steady_rows = bool(facts.series) and all(series.steady_rows >= MIN_STEADY_ROWS for series in facts.series)
    uses_windows = task == "forecast" or facts.is_long or (has_steady_rows and task != "numbers")
    left_out = _left_out_columns(facts, label, task, uses_windows)
    is_baseline = task == "anomalies" and uses_windows and suits_baseline(survey, facts)
    for name in survey.conditions:
        if name in facts.names and (facts.is_text(name) or facts.roles[name] == "time"):
            raise ConfigError(f"data.conditions: {printable(name, 80)} holds words or times; name a column of numbers")
    if is_baseline:
        left_out = {
            name: reason
            for name, reason in left_out.items()
            if name not in survey.conditions and (reason != "empty" or not _some_machines_measure(facts, name))
        }
    ordering = _ordering_columns(facts) if uses_windows else set()
    features = [name for name in facts.names if name not in (label, *left_out, *ordering)]
    if not features and task != "forecast" and not facts.is_long:
        raise ConfigError(
            f"{survey.title} has no column to learn from: {_left_out_text(left_out) or 'it has no other'}"
        )
    if uses_windows:
        draft = draft_for_series(survey, facts, label, task, features)
    else:
        draft = _draft_for_rows(survey, facts, label, task, features)
    if task == "classes":
        draft.withholds_classes = facts.withholds_classes
        draft.has_scattered_class = is_scattered(facts.rare_label_rows)
    if task == "anomalies" and given_label:
        draft.data["label"] = given_label
    _leave_out(draft, survey, left_out)
    if (
        is_baseline
        and not facts.is_long
        and any(name not in each.roles for each in facts.patterns for name in features)
    ):
        draft.data.pop("ignore", None)
        draft.data["features"] = [name for name in survey.features or features if name not in survey.ignore]
    return draft


def _leave_out(draft: Draft, survey: Survey, left_out: dict[str, str]) -> None:
    if left_out and not survey.is_recorded:
        draft.data["ignore"] = list(left_out)
        draft.details.append(f"Left out: {_left_out_text(left_out)}. --set data.ignore=[…] changes that.")


def _some_machines_measure(facts: TableFacts, name: str) -> bool:
    """Whether a column that is mostly empty holds the readings of some machines."""
    if facts.is_text(name) or is_fault_mark(split_words(name)):
        return False
    if roles := {patterns.roles.get(name, "empty") for patterns in facts.patterns} - {"empty"}:
        return roles <= {"measurement", "category", "constant"} and roles != {"constant"}
    return any(series.group for series in facts.series) and any(
        each.kind == "number" and each.moments for each in facts.columns(name)
    )


def _lacks_label(facts: TableFacts, node: str, label: str) -> str | None:
    if node in facts.summaries and label not in facts.summaries[node].columns:
        return f"its table has no column {printable(label, 64)}"
    return None


def _draft_without_statistics(survey: Survey, label: str, task: Task | None) -> Draft:
    """Return the job for a table whose nodes do not describe it. Only the user and the announcements say what it is."""
    finding = f"{survey.place} is a table of which the nodes give no statistics"
    data: dict[str, Any] = {}
    has_usual_label = survey.is_recorded or not any(holding.contents.problem for holding in survey.holdings)
    if task == "forecast" or not (label or task == "anomalies" or has_usual_label):
        raise ConfigError(
            f"{finding}; add --label COLUMN for classes, also --task numbers for a number, or --task anomalies. "
            "A forecast needs a job file; see `fogctl docs time-series`"
        )
    task = task or "classes"
    model = {"name": default_model(task)}
    if label:
        data["label"] = label
    is_baseline = survey.is_recorded and task == "anomalies" and suits_baseline(survey, TableFacts({}))
    if survey.is_recorded:
        data["features"] = recorded_quantities(survey, may_lack=is_baseline)
        length = max(1, min(WINDOW_ROWS, MAX_WINDOW_VALUES // len(data["features"])))
        data["windows"] = {"length": length, "step": min(length, MIN_STEP), "time": "time", "group": "recording"}
        model |= {} if task == "classes" else {"features": "values"}
    reason = f"It is `{model['name']}`, {NO_TUNING}."
    draft = Draft(task, model, f"{finding}. The model learns {task}; --task changes that.", reason, data)
    if is_baseline:
        use_baseline(draft, period=0.0)
    if not survey.is_recorded:
        draft.warnings.append("all other columns are features, so leave out ids and times with --set data.ignore=[…]")
    return draft


def _task_for_label(facts: TableFacts, label: str, wanted: Task | None) -> Task:
    role, name = facts.roles[label], printable(label, 64)
    if role not in ("category", "measurement"):
        finding = "is different in most rows" if role == "identifier" else _REASONS[role]
        raise ConfigError(f"column {name} {finding}, so it cannot be learnt; name another with --label")
    if wanted in ("numbers", "forecast") and not all(map(_is_number, facts.words(label))):
        raise ConfigError(f"--task {wanted}: column {name} holds words; leave the option out to learn them as classes")
    if wanted is not None:
        return wanted
    if role == "category":
        return "classes"
    others = [other for other in facts.names if other not in (label, *_ordering_columns(facts))]
    has_features = any(facts.roles[other] in ("measurement", "category") for other in others)
    return "forecast" if not has_features and "time" in facts.roles.values() else "numbers"


def _is_number(word: str) -> bool:
    try:
        float(word)
    except ValueError:
        return False
    return True


def _ordering_columns(facts: TableFacts) -> set[str]:
    return {name for series in facts.series for name in (series.time, series.group, *series.layout)} - {""}


def _ask_for_label(survey: Survey, facts: TableFacts, task: Task | None) -> Question:
    """Return the question with every answer that the table allows. The last columns come first, as labels often do."""
    candidates = [name for name in reversed(facts.names) if name not in _ordering_columns(facts)]
    answers = []
    if task in (None, "classes"):
        for name in candidates:
            # Each node may have one class of its own.
            differs_by_node = facts.roles[name] == "constant" and len(facts.words(name)) > 1
            if facts.roles[name] == "category" or differs_by_node:
                words = f" ({names_text(facts.words(name), 4)})" if facts.words(name) else ""
                answers.append(Answer(text=f"the classes in {printable(name, 40)}{words}", label=name))
    measurements = [name for name in candidates if facts.roles[name] == "measurement" and not facts.is_long]
    forecasts = task == "forecast" or (task is None and bool(facts.series) and len(measurements) == 1)
    if forecasts:
        answers += [
            Answer(text=f"the next values of {printable(name, 40)}", label=name, task="forecast")
            for name in measurements
        ]
    elif task in (None, "numbers"):
        answers += [Answer(text=f"the number in {printable(name, 40)}", label=name) for name in measurements]
    if task is not None and not answers:
        raise ConfigError(f"--task {task}: no column of {survey.title} suggests itself for that; name one with --label")
    answers = answers[:MAX_ANSWERS]
    if task is None:
        answers.append(Answer(text="unusual rows, if all of these are normal", task="anomalies"))
    return Question(text=f"What should the model learn from {survey.title}?", answers=tuple(answers))


def _left_out_columns(facts: TableFacts, label: str, task: Task, uses_windows: bool) -> dict[str, str]:
    """Return the columns that must not be features, each with its key in `_REASONS`."""
    ordering = _ordering_columns(facts) if uses_windows else set()
    left_out = {name: "counter" for series in facts.series for name in series.counters if name != label}
    for name, role in facts.roles.items():
        may_tell_nodes_apart = len(facts.summaries) > 1 and task != "anomalies" and not facts.is_text(name)
        if name == label and task == "anomalies":
            left_out[name] = "label"
        elif name == label or name in ordering or facts.is_long:
            continue
        elif uses_windows and any(name in series.qualities for series in facts.series):
            left_out[name] = "quality"
        elif task == "anomalies" and role == "category" and _marks_faults(facts, name):
            left_out[name] = "mark"
        elif role == "measurement" and name in _ordering_columns(facts) - ordering:
            left_out[name] = "identifier"
        elif role in ("identifier", "time", "empty") or (role == "constant" and not may_tell_nodes_apart):
            left_out[name] = role
        elif name in facts.leaks and task != "forecast":
            left_out[name] = "leak"
        elif uses_windows and facts.is_text(name):
            left_out[name] = "text"
    return left_out


def _marks_faults(facts: TableFacts, name: str) -> bool:
    if facts.is_text(name) and faulty_values(name, dict.fromkeys(facts.words(name), 1)):
        return True
    return may_mark_faults(split_words(name)) and name.lower() != "y"


def _left_out_text(left_out: dict[str, str]) -> str:
    names_by_reason = grouped((reason, name) for name, reason in left_out.items())
    return "; ".join(
        f"{names_text(names)}, {'which' if len(names) == 1 else 'each of which'} {_REASONS[reason]}"
        for reason, names in names_by_reason.items()
    )


def _draft_for_rows(survey: Survey, facts: TableFacts, label: str, task: Task, features: list[str]) -> Draft:
    subject = f"{survey.place} is a table of {facts.rows} rows"
    columns = "the columns that you chose" if survey.features or survey.ignore else names_text(features)
    data: dict[str, Any] = {}
    if task == "anomalies":
        finding = f"{subject}. All but marked faults are taken as normal, and the model learns to report unusual ones."
        name = default_model(task)
        draft = Draft(task, {"name": name}, finding, f"It is `{name}` on {columns}, {NO_TUNING}.", data)
        draft.warnings += few_normal_examples(facts.rows, "rows")
    else:
        words = f" ({names_text(facts.words(label))})" if facts.words(label) else ""
        goal = (
            f"the class in {printable(label, 40)}{words}"
            if task == "classes"
            else f"the number in {printable(label, 40)}"
        )
        width = sum(len(facts.words(name)) if facts.is_text(name) else 1 for name in features)
        draft = Draft(
            task,
            {"name": "ridge", **table_random_features(facts.rows_by_node, width)},
            f"{subject}, and the model learns to predict {goal}; --label and --task change that.",
            f"It is `ridge` on {columns}, {NO_TUNING}.",
            data,
        )
        data["label"] = label
        if facts.series and task == "numbers":
            draft.details.append("To predict its next values instead, use --task forecast.")
    if task != "anomalies" and facts.has_missing([label]):
        data["missing"] = "drop"
        draft.details.append("Rows that lack a value are dropped; --set data.missing=… changes that.")
    elif facts.has_missing(features):
        data["missing"] = "mean"
        draft.details.append("A missing value gets the mean of its column; --set data.missing=… changes that.")
    return draft
