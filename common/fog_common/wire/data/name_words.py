"""What the words in the name of a column or a quantity suggest, and which of its values mark faults."""

from __future__ import annotations

import re
from collections.abc import Collection, Mapping, Sequence
from typing import Final

NO_MARKS: Final = "none"
"""The `data.label` of an anomaly model whose table marks no faults, whatever it seems."""

_MEASUREMENT: Final = re.compile(
    r"temp|speed|rpm|pressure|humid|level|volt|freq|setpoint|angle|weight|flow|current|power|torque|vibr|moist|druck"
    r"|\b(age|heat|wear|rms|peak|m?bar|psi|[hkm]?pa|dp|deg ?[cf]?|celsius|ph|co2)\b"
    r"|^[pt]\d*\b|\b(pd|[ptlf])(t|i|e|it|ic) ?\d+"  # a symbol, or the tag of an instrument, such as PT-101
)
_SETTING: Final = re.compile(r"speed|rpm|freq|\b(set\w*|sp|target|mode|gear|priority|program|recipe|position|load)\b")
_OUTSIDE: Final = re.compile(
    r"\b(ambient|amb|outdoor|outside|weather|wind|irradia\w+|insolation|baro\w*|atmospheric|au(ß|ss)en\w*|umgebung\w*)\b"
    r"|^air (temp|humid)"
)
_DEMAND: Final = re.compile(r"\b(set ?point|sp|soll\w*|load(?! (cell|avg|average))|demand|throughput)\b")
_INTAKE: Final = re.compile(r"\b(inlet|intake) (\w+ )?temp|humid")
_LOADS: Final = (r"\b(speed|rpm|drehzahl)\b", r"(?<!fuel )\bflow", r"\bpower\b(?! factor)")
"""One machine is given these, and another decides them. Each tends to follow from those before it."""
_FAULT: Final = (
    r"anomal(y|ies|ous|ie)|abnormal|fault[sy]?|fail(ed|ure)?|attack|outlier|change ?point|defect(ive)?|broken"
    r"|malfunction|breakdown|st(ö|oe)rung|defekt"
)
_TROUBLE: Final = (
    r"err(or)?|alarm|alert|trip(ped)?|bad|nok|ng|reject(ed)?|scrap|leak(ing)?|clog(ged)?|jam(med)?|blocked|crack(ed)?"
    r"|damaged?|worn|overheat(ed|ing)?|incident|problem|issue|fehler|panne"
)
"""As a name, each of these may also be a measurement, such as `position_error`."""
_GOOD: Final = r"ok(ay)?|good|normal|nominal|healthy|pass(ed)?|valid|gut|i ?o"
_AROUND: Final = (
    r"(?!.*\b(to|since|until|before|after|without|no|not|non|last|prev\w*|total|n|num|reset)\b)(.* )?({})( ?\d+)?"
    r"( (label|flag|class|type|number|id|code|state|status|active|detected|present))?"
)
_FAULT_MARK: Final = re.compile(_AROUND.format(_FAULT) + "|ground truth")
_ANY_FAULT: Final = re.compile(_AROUND.format(f"{_FAULT}|{_TROUBLE}") + f"|not ({_GOOD})")
_GOOD_MARK: Final = re.compile(_AROUND.format(_GOOD) + f"|no ?({_FAULT}|{_TROUBLE})s?")
_NO_FAULT: Final = re.compile(
    rf"((\d+ )?({_GOOD})\d*|no ?({_FAULT}|{_TROUBLE})s?|({_FAULT}|error) ?free)( .*)?|(?!no|n |nicht)\w+ (good|ok)"
)
_NAMED_FAULT: Final = re.compile(rf"{_ANY_FAULT.pattern}|({_FAULT}|error) (?!clear|reset|none|off).*")
_UNSET: Final = re.compile(r"(?i)|0*(\.0*)?|-.*|f(alse)?|n(o|one|ein|ull|/?a)?|off|inactive")
_STATUS: Final = re.compile(r"stat(us|e)|condition|result|quality|health|zustand")
_OPERATING: Final = re.compile(
    r"on|off|idle|run(ning)?|stop(ped)?|standby|start(ing| ?up)?|warm ?up|auto|manual|eco|boost|fast|slow|unknown"
)
_TIME_NAME: Final = re.compile(
    r"(time|timestamp|datetime|date|epoch|unix ?time|zeit|zeitstempel|t|ts|millis|elapsed|seconds)"
    r"( (s|sec|seconds|ms|us|ns|utc|stamp))?"
)
_MACHINE_NAME: Final = re.compile(
    r"(machine|device|unit|person|subject|user|asset|station|pump|motor|engine|bearing)( (id|no|nr|name|number))?"
)
_RECORDING_NAME: Final = re.compile(r"(recording|run|session|series)( (id|no|nr|name|number))?")


def split_words(name: str) -> str:
    """Return a name as lower-case words, so that `SeqNo` and `seq_no` both become `seq no`."""
    return " ".join(re.findall(r"[^\W_]+", re.sub(r"(?<=[a-z]{2})(?=[A-Z])", " ", name).lower()))


def suggests_measurement(words: str) -> bool:
    """Whether the words name something that may drift in one direction without being a counter."""
    return _MEASUREMENT.search(words) is not None


def suggests_setting(words: str) -> bool:
    """Whether the words name something that one machine may vary, and another keep fixed."""
    return _SETTING.search(words) is not None


def likely_conditions(names: Sequence[str], explaining: Collection[str] | None = None) -> list[str]:
    """Return the names of the weather and of one kind of load.

    An ambiguous name must be among `explaining`, which others were seen to follow. If that is unknown, the weather must
    be there too.
    """
    words = {name: split_words(name) for name in names}
    weather = [name for name in names if _OUTSIDE.search(words[name])]
    if explaining is None:
        explaining = names if weather else ()
    doubtful = [name for name in names if name in explaining and name not in weather]
    if weather:
        weather += [name for name in names if words[name].startswith("air pressure")]
    loads = [[name for name in names if _DEMAND.search(words[name])]]
    loads += [[name for name in doubtful if re.search(pattern, words[name])] for pattern in _LOADS]
    found = {*(weather or (name for name in doubtful if _INTAKE.search(words[name]))), *next(filter(None, loads), ())}
    return [name for name in names if name in found] if len(found) < len(names) else []


def is_fault_mark(words: str) -> bool:
    return _FAULT_MARK.fullmatch(words) is not None


def may_mark_faults(words: str) -> bool:
    """Whether numbers or booleans under this name can mark faults. Words can do so under any name."""
    is_label = words in ("label", "class", "target", "y")
    return is_label or is_fault_mark(words) or any(pattern.fullmatch(words) for pattern in (_ANY_FAULT, _GOOD_MARK))


def faulty_values(name: str, counts: Mapping[str, int], is_declared: bool = False) -> set[str]:
    """Return the values of a column that mark faults.

    Args:
        counts: The number of rows with each value as it is written. That of an empty field is ''.
        is_declared: Whether the user has said that the column marks faults.
    """
    words, usual = split_words(name), max(counts, key=counts.__getitem__, default="")
    if any(re.fullmatch(r"-?\d*[.,]\d*[1-9]\d*", text) for text in counts):  # a measurement
        return set()
    unset = set(filter(_UNSET.fullmatch, counts))
    good = {text for text in counts if _NO_FAULT.fullmatch(split_words(text))}
    named = {text for text in counts if _NAMED_FAULT.fullmatch(split_words(text))} - good
    others = {text for text in counts if not _OPERATING.fullmatch(split_words(text))} - good - unset
    signs = {text.removesuffix(".0") for text in counts}
    if is_fault_mark(words) and (unset or good or len(counts) == 1) and signs != {"-1", "1"}:
        return {*counts} - good - unset
    if is_declared or is_fault_mark(words) or (signs == {"-1", "1"} and may_mark_faults(words)):
        return {*counts} - {""} - (good or {usual} - named)
    if _GOOD_MARK.fullmatch(words) and usual not in unset:
        return unset - {""} | named
    is_amount = words.endswith(("error", "err", "scrap")) and {"1", "2"} <= signs
    if is_amount or _GOOD_MARK.fullmatch(words) or any(re.match(r"-\d", text) for text in counts):
        return named
    is_mostly_unset = 2 * sum(counts[text] for text in unset) > sum(counts.values())
    is_setpoint = words in ("target", "y") and not signs <= {"", "0", "1"} and not good
    if may_mark_faults(words) and (good or is_mostly_unset) and not is_setpoint:
        return others
    is_status = _STATUS.search(words) or 4 * sum(counts[text] for text in others) < sum(counts.values())
    if usual in good and is_status and not suggests_setting(words):
        return others
    return named if len(named) < len(counts) else set()


def names_state(words: str) -> bool:
    """Whether a value says what a machine is doing, or that it has a fault."""
    return is_fault_mark(words) or _OPERATING.fullmatch(words) is not None


def names_time(words: str) -> bool:
    return _TIME_NAME.fullmatch(words) is not None


def names_recordings(words: str) -> bool:
    """Whether a column of this name divides the rows of one machine, instead of telling machines apart."""
    return _RECORDING_NAME.fullmatch(words) is not None


def names_series(words: str) -> bool:
    return names_recordings(words) or _MACHINE_NAME.fullmatch(words) is not None
