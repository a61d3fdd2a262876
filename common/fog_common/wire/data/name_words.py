"""What the words in the name of a column or a quantity suggest."""

from __future__ import annotations

import re
from typing import Final

_MEASUREMENT: Final = re.compile(
    r"temp|speed|rpm|pressure|humid|level|volt|freq|setpoint|angle|weight|flow|current|power|torque|vibr|moist|druck"
    r"|\b(age|heat|wear|rms|peak|m?bar|psi|[hkm]?pa|dp|deg ?[cf]?|celsius|ph|co2)\b"
    r"|^[pt]\d*\b|\b(pd|[ptlf])(t|i|e|it|ic) ?\d+"  # a symbol, or the tag of an instrument, such as PT-101
)
_FAULT_MARK: Final = re.compile(
    r"((is|has|machine) )?(anomal(y|ies|ous|ie)|abnormal|fault|faulty|failure|failed|attack|outlier|change ?point)"
    r"( (label|flag|class|type|number|id))?|ground truth"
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


def is_fault_mark(words: str) -> bool:
    return _FAULT_MARK.fullmatch(words) is not None


def names_time(words: str) -> bool:
    return _TIME_NAME.fullmatch(words) is not None


def names_recordings(words: str) -> bool:
    """Whether a column of this name divides the rows of one machine, instead of telling machines apart."""
    return _RECORDING_NAME.fullmatch(words) is not None


def names_series(words: str) -> bool:
    return names_recordings(words) or _MACHINE_NAME.fullmatch(words) is not None
