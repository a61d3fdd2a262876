"""Decides which recorded quantities are measurements, from their names and from how their values have moved.

Neither is enough alone: `total_power` is a measurement, and a pressure may only ever rise.
"""

from __future__ import annotations

import re
from collections import Counter
from collections.abc import Mapping, Sequence
from typing import Final, NamedTuple

from fog_agent.daemon.recording.store import Recording, Steps
from fog_common.wire.data.name_words import is_fault_mark, split_words, suggests_measurement
from fog_common.wire.data.recordings import HEX_SUFFIX

_VALUE_ENDING: Final = re.compile(r"(?i)(\.(v|val|value|state|hex|\d+))+$")
# These match the words of a name's last part.
_METADATA: Final = re.compile(
    r"(.* )?(id|uid|cid|uuid|seq|seqno|sqn|sequence|timestamp|ts|epoch|crc|checksum|nonce|mac|addr|address|version)"
    r"|(seq|sequence|event|msg|message|frame|packet|serial) ?(id|no|nr|num|number)|status ?code|quality ?code|qc"
)
_TOTAL: Final = re.compile(
    r"\b(today|yesterday|heute|gestern|uptime|f ?cnt|(last|previous|this) (day|week|month|year))\b"
)
_COUNTING: Final = re.compile(
    r"total|count|cnt|cumul|energ|consum|verbrauch|z(ä|ae)hler|meter\b|time|hours|pulses|cycles|starts|strokes|remaining"
    r"|\b([kmg]?(wh|varh|vah)|m3|sum|index|yield|daily|parts|pieces|boots?|rain|volume|lit(re|er)s|sec(ond)?s?)\b"
)
_RADIO: Final = re.compile(
    r"rssi|\b(link ?quality|lqi|l?snr|sinr|rsrp|rsrq|csq|dbm|spreading ?factor|sf|data ?rate|air ?time|f ?port|hops?"
    r"|tx ?power|signal ?(strength|quality)|wi ?fi|(free)?heap|load ?avg|(ram|fs|mem) free|free (ram|mem|memory)|vcc|vdd)\b"
)
_BESIDE_RADIO: Final = re.compile(r"channel|chan|dr|adr|port|bandwidth")
_ELECTRIC_LOAD: Final = re.compile(r"current|power(?! (outage|on|source|mode))|\bamps?\b")
# These match any part of a name.
_RADIO_PART: Final = re.compile(r"wi ?fi|radio|[rt]x ?(info|metadata)|gateways|gws|hotspots")
_BATTERY: Final = re.compile(r"\b(batter(y|ie)\w*|[uv]?batt?(m?v|level|volt\w*)?)\b")

_FORMAT_1_DEVICE: Final = re.compile(
    r"(^|[^a-z])(link_?quality|lqi|rssi|wifi|battery(_low)?|uptime(sec)?|last_seen|heap|timestamp)($|[^a-z])",
    re.IGNORECASE,
)
_CELL_VOLTS: Final = (0.9, 4.5)
_RADIO_BANDS_MHZ: Final = ((314, 316), (433, 435), (863, 928))
MIN_COUNTER_RISES: Final = 3
MIN_RARE_STEPS: Final = 20
"""What few machines have, and has changed less often, may come from a passing radio."""


class _Quantity(NamedTuple):
    name: str
    words: str
    """Those of the name's last part."""
    lowest: float
    highest: float
    steps: Steps


def quantity_kinds(recordings: Sequence[Recording], names: Sequence[str]) -> dict[str, str]:
    """Return the `RecordedDataset.quantity_kinds` of those names that are not worth training on."""
    has_steps = all(recording.format > 1 for recording in recordings)
    kinds, numeric = {}, {}
    for name in names:
        ranges = [pair for recording in recordings if (pair := recording.ranges.get(name))]
        if has_steps and any(name + HEX_SUFFIX in recording.ranges for recording in recordings):
            kinds[name] = "hexadecimal"
        elif len(ranges) < len(recordings):
            kinds[name] = "incomplete" if ranges else "text"
        else:
            steps = Steps(*map(sum, zip(*(each.steps.get(name, Steps()) for each in recordings), strict=True)))
            numeric[name] = quantity = _Quantity(
                name, _words(name), min(ranges)[0], max(high for _, high in ranges), steps
            )
            is_fixed_by_machine = all(each.machines for each in recordings) and not any(steps) and len({*ranges}) == 1
            if quantity.lowest == quantity.highest or is_fixed_by_machine:
                kinds[name] = "constant"
    if not has_steps:
        return {name: "device" for name in numeric if _FORMAT_1_DEVICE.search(name)} | kinds

    device = _about_the_device(numeric)
    for name, quantity in numeric.items():
        if name not in kinds and (kind := "device" if name in device else _kind_of(quantity, numeric)):
            kinds[name] = kind
    rare = _rare_among_machines(recordings, numeric.keys() - kinds.keys())
    return kinds | {name: "rare" if sum(numeric[name].steps) >= MIN_RARE_STEPS else "incomplete" for name in rare}


def resting_quantities(recording: Recording, kinds: Mapping[str, str]) -> tuple[str, ...]:
    """Return the constant quantities that may be measurements, such as the flow of a pump that was off."""
    numeric = {
        name: _Quantity(name, _words(name), *bounds, recording.steps.get(name, Steps()))
        for name, bounds in recording.ranges.items()
        if bounds
    }
    measured = numeric.keys() - _about_the_device(numeric)
    constant = (name for name, kind in kinds.items() if kind == "constant" and name in measured)
    return tuple(name for name in constant if not _kind_of(numeric[name], numeric))


def _words(name: str) -> str:
    return split_words(_VALUE_ENDING.sub("", name).rpartition(".")[2])


def _kind_of(quantity: _Quantity, others: Mapping[str, _Quantity]) -> str:
    parent, dot, _ = quantity.name.rpartition(".")
    is_whole = quantity.lowest.is_integer() and quantity.highest.is_integer()
    is_flag = (quantity.lowest, quantity.highest) == (0, 1)
    has_value = any(f"{parent}{dot}{key}" in others for key in ("v", "val", "value", "Value"))
    is_quality = quantity.words in ("q", "quality", "valid") and (is_flag or (has_value and quantity.highest == 192))
    is_time = quantity.lowest > 1e9 and re.search(r"\b(t|at|time|date|seen)\b", quantity.words)
    if is_whole and parent.rpartition(".")[2].lower() in ("timestamp", "errors"):
        return "metadata"
    # `Id` is also a motor's current, and `Ts` a temperature.
    if is_quality or is_time or (_METADATA.fullmatch(quantity.words) and (is_whole or quantity.lowest > 1e9)):
        return "metadata"
    if is_whole and is_fault_mark(quantity.words):
        return "label"
    return "counter" if _is_counter(quantity, is_whole) else ""


def _is_counter(quantity: _Quantity, is_whole: bool) -> bool:
    rises, falls, resets = quantity.steps
    if _TOTAL.search(quantity.words):
        return True
    if _COUNTING.search(quantity.words):
        counts_down = 20 * rises <= falls
        return counts_down or (20 * falls <= rises and resets <= 1 + rises / 2)
    if suggests_measurement(quantity.words) or 10 * (resets - 1) > rises or 500 * falls > rises:
        return False
    rises_by_one = is_whole and quantity.lowest > 1 and quantity.highest - quantity.lowest == rises
    return rises >= MIN_COUNTER_RISES or rises_by_one


def _about_the_device(quantities: Mapping[str, _Quantity]) -> set[str]:
    """Return what describes a sensor's radio, processor or battery."""
    radio = {
        name
        for name, quantity in quantities.items()
        if _RADIO.search(quantity.words)
        or any(_RADIO_PART.fullmatch(split_words(part)) for part in name.split(".")[:-1])
    }
    battery = {name for name in quantities if _BATTERY.search(split_words(name))}
    loads = {name for name in quantities.keys() - radio if _ELECTRIC_LOAD.search(quantities[name].words)}
    if battery & loads:  # the battery is the machine
        battery = set()
    if not radio and not battery:
        return set()
    return radio | battery | {name for name, each in quantities.items() if _suits_a_radio(each, bool(loads))}


def _suits_a_radio(quantity: _Quantity, has_load: bool) -> bool:
    """Whether a quantity with an ordinary name has the values of a radio or its cell, and not those of a machine."""

    def is_within(low: float, high: float, unit: float = 1) -> bool:
        return low * unit <= quantity.lowest and quantity.highest <= high * unit

    if re.fullmatch(r"((cell|supply) )?(voltage|volts?)( m?v)?", quantity.words):
        return not has_load and (is_within(*_CELL_VOLTS) or is_within(*_CELL_VOLTS, 1000))
    if re.fullmatch(r"freq(uency|\d)?", quantity.words):
        return quantity.lowest > 1e8 or any(is_within(*band) for band in _RADIO_BANDS_MHZ)
    if quantity.words in ("signal", "noise"):
        return quantity.highest < 0
    return _BESIDE_RADIO.fullmatch(quantity.words) is not None


def _rare_among_machines(recordings: Sequence[Recording], names: set[str]) -> set[str]:
    """Return what to leave out so that most is learned, by a model that needs all the rest of every machine."""
    layouts = Counter[frozenset[str]]()
    for recording in recordings:
        recorded = list(recording.ranges)
        layouts.update(frozenset(names & {recorded[index] for index in each}) for each in recording.machines.values())

    def machines_with(layout: frozenset[str]) -> int:
        return sum(count for other, count in layouts.items() if layout <= other)

    best: frozenset[str] = max(
        layouts, key=lambda each: (len(each) * machines_with(each), -len(each)), default=frozenset(names)
    )
    return names - best
