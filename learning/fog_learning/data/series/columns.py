"""Read the columns of a time series from a wide or a long table, and put its rows in order.

A long table is always resampled to a wide one.
"""

from __future__ import annotations

from collections.abc import Collection, Mapping, Sequence
from dataclasses import dataclass, field, replace
from pathlib import Path
from typing import Literal

import numpy as np
from msgspec.structs import replace as replace_in_struct

from fog_common.disclosure import Problem, problem_of, public
from fog_common.wire.data.conventions import TableConventions
from fog_common.wire.data.inputs import ColumnKind
from fog_common.wire.data.name_words import may_mark_faults, names_series, names_time, split_words
from fog_common.wire.data.recorded_tables import resolve_names
from fog_common.wire.data.windows import Windowing
from fog_learning.array_type import Array
from fog_learning.data.base import AmbiguousDataError, DataError, LoadOptions
from fog_learning.data.labels import natural_sort_key, normalise_label
from fog_learning.data.series import long_table
from fog_learning.data.series.column_matching import ColumnMatcher, split_tag, split_tags
from fog_learning.data.series.layout import LongLayout, find_layout, is_written_on_change, joined, names_tags
from fog_learning.data.series.long_table import LongColumns, MixedValues, Readings
from fog_learning.data.series.quality import MarkTallies, bad_readings, bad_wide_readings, quality_columns, without
from fog_learning.data.series.resampled_table import lost_row_warnings, resample_table
from fog_learning.data.series.time_column import (
    check_not_ambiguous_digits,
    find_time_partner,
    has_remembered_format,
    holds_times,
    join_date_and_clock,
    numbers_as_times,
    with_order_of_dates,
)
from fog_learning.data.series.timeline import Series, build_series, format_time
from fog_learning.data.tables.column_roles import (
    LABEL_COLUMNS,
    all_column_positions,
    drop_label_columns,
    find_id_column,
    find_label_column,
    format_column_names,
    named_column_positions,
)
from fog_learning.data.tables.counters import counting_features, oldest_first
from fog_learning.data.tables.dataset import check_numeric_column
from fog_learning.data.tables.error_codes import error_code_notes, find_error_codes
from fog_learning.data.tables.fault_marks import marked_rows, merge_marks, read_marks
from fog_learning.data.tables.long_layout import value_column
from fog_learning.data.tables.reader import Column, Table, TableFiles, open_table
from fog_learning.data.tables.reader.field_values import BOOLEANS

Purpose = Literal["training", "testing", "prediction"]


class NoUsableRowsError(DataError):
    pass


@dataclass(frozen=True, slots=True)
class SeriesColumns:
    """The columns that windows are made of."""

    location: Path
    rows: int
    features: dict[str, Column]
    label: Column | None
    time: Column | None
    group: Column | None
    series: Series
    windowing: Windowing
    """The settings, completed with the label, the period and the layout of the table."""
    warnings: tuple[str, ...]
    """The notes about what may make the model wrong."""
    notes: tuple[str, ...]
    counters_before_resampling: tuple[str, ...]
    is_read: Mapping[str, Array] = field(default_factory=dict)
    """As in `ResampledTable`."""


def read_series(files: Sequence[Path], options: LoadOptions, windowing: Windowing, purpose: Purpose) -> SeriesColumns:
    """Read a table as time series.

    For training, the features and the label are chosen as the job says. Otherwise they are `options.features` and
    `windowing.label`, and for prediction the label may be absent.

    Raises:
        DataError: The table lacks a column, or its values or times do not suit `windowing`.
    """
    return read_open_series(open_series(files, options, windowing), options, windowing, purpose)


def open_series(files: Sequence[Path], options: LoadOptions, windowing: Windowing) -> TableFiles:
    return open_table(files, options.format, _expected_names(options, windowing))


def read_open_series(
    source: TableFiles,
    options: LoadOptions,
    windowing: Windowing,
    purpose: Purpose,
    keeps_missing: bool = False,
    tallies: MarkTallies | None = None,
) -> SeriesColumns:
    """Do as `read_series`. With `keeps_missing`, a missing value leaves no gap, and some features may be absent."""
    return _SeriesReader(source, options, windowing, purpose, keeps_missing).read(tallies)


def _expected_names(options: LoadOptions, windowing: Windowing) -> list[str]:
    others = (options.label, windowing.label, windowing.time, windowing.time_partner, windowing.group, windowing.value)
    return [name for name in (*options.features, *others, *windowing.quantity) if name]


class _SeriesReader:
    """Reads one table. Its steps complete `windowing`, and collect the warnings and notes."""

    def __init__(
        self, source: TableFiles, options: LoadOptions, windowing: Windowing, purpose: Purpose, keeps_missing: bool
    ) -> None:
        files = source.files
        self.source = source
        self.keeps_missing = keeps_missing
        self.options = options
        self.windowing = windowing
        self.purpose = purpose
        self.location = files[0] if len(files) == 1 else files[0].parent
        self.warnings: list[str] = []
        self.notes: list[str] = []
        self.counters: list[str] = []
        expected_names = _expected_names(options, windowing)
        names = self.source.names
        if not any(names) and (not options.labelled or {*expected_names} & {*all_column_positions(names)}):
            names = tuple(all_column_positions(names))
        if not any(names):
            reason = "has no header; windows are made of named columns, so its first line must be their names"
            raise DataError(f"{files[0]} {reason}", f"the table {reason}")
        self.positions = named_column_positions(files[0], names)
        if purpose == "prediction":
            self.positions = _ignoring_case(self.positions, expected_names)
            self.windowing = windowing = self._for_this_log(windowing)
        self._require("data.windows.time", [windowing.time], self.positions)
        self._require("data.windows.group", [windowing.group], self.positions)
        self.time_partner = find_time_partner(self.source, self.positions, windowing, options)
        self.windowing = replace_in_struct(windowing, time_partner=self.time_partner)
        self.conventions = options.conventions or TableConventions()
        if self.time_partner and options.format.day_first is None:
            pair = [self.positions[windowing.time], self.positions[self.time_partner]]
            self.conventions = with_order_of_dates(self.source, pair, self.conventions)

    def read(self, tallies: MarkTallies | None) -> SeriesColumns:
        ordering_names = (self.windowing.time, self.time_partner, self.windowing.group)
        free_positions = {name: position for name, position in self.positions.items() if name not in ordering_names}
        layout = None
        if self.windowing.time:
            layout = long_table.find_long_columns(
                self.source, free_positions, self.options, self.windowing, self._by_shape
            )
        if layout is not None:
            return self._read_long(layout, tallies)
        self.positions |= {feature: free_positions[name] for name, feature in self._matches(free_positions).items()}
        return self._read_wide(list(free_positions), tallies)

    def _by_shape(self, names: list[str]) -> LongLayout | None:
        sample = self.source.sample()[0] if self.source.is_large() else self.source
        probe = _SeriesReader(sample, self.options, self.windowing, self.purpose, self.keeps_missing)
        try:
            table, columns = probe._read_columns(dict.fromkeys(names))
        except DataError:  # some quantities of a long table may have words
            table, columns = probe._read_columns(dict.fromkeys(names, "word"))
        time, group = probe._time_column(table, columns), columns.get(self.windowing.group)
        assert time is not None
        return find_layout({name: columns[name] for name in names}, time.values, group.values if group else None)

    # -- logs from another program than the training data --------------------------------------

    def _for_this_log(self, windowing: Windowing) -> Windowing:
        """Find the time and the group by their usual names, for a model that learned a recording or machines."""
        if not (self.keeps_missing or windowing.is_recorded):
            return windowing
        free = [name for name in self.positions if name not in self.options.features]
        if windowing.time and windowing.time not in self.positions:
            times = [name for name in free if names_time(split_words(name))]
            times = times or [name for name in free if holds_times(*self.source.first_texts([self.positions[name]]))]
            windowing = replace_in_struct(windowing, time=next(iter(times), windowing.time), time_partner="")
        if windowing.group not in self.positions:
            measured = _matched_features(free, self.options.features)
            groups = (name for name in free if names_series(split_words(name)) and name not in measured)
            windowing = replace_in_struct(windowing, group=next(filter(self._may_name_series, groups), ""))
        return windowing

    def _may_name_series(self, name: str) -> bool:
        """A column `pump` may also hold a speed or a state, and `unit` the unit of each reading."""
        (texts,) = self.source.first_texts([self.positions[name]])
        if name.lower() == "unit" and (value_column(self.positions) or any(map(names_tags, self.positions))):
            return False
        return 2 * len({*texts}) <= len(texts) and not any(text.lower() in BOOLEANS for text in texts)

    def _matches(self, names: Collection[str]) -> dict[str, str]:
        """Return the model's feature for each name that stands for one in another spelling, as serving finds them."""
        if self.purpose != "prediction":
            return {}
        recased = self.positions.keys() - {*self.source.names}
        matches = {
            name: feature
            for name, feature in _matched_features(names, self.options.features, recased).items()
            if name != feature
        }
        if matches:
            pairs = format_column_names((f"{name} as {feature}" for name, feature in matches.items()), 4)
            self.notes.append(f"{self.location}: the model takes {pairs}")
        return matches

    # -- wide tables ---------------------------------------------------------------------------

    def _read_wide(self, names: list[str], tallies: MarkTallies | None) -> SeriesColumns:
        tags = self._split_tags(names, is_wide=True) if self.options.features else {}
        features = self._choose_features(names, self.positions | dict.fromkeys(name for _, name in tags.values()))
        features = tuple(tags) or features
        marks = quality_columns(names, features)
        marks = {name: marked for name, marked in marks.items() if self._may_be_quality(name)}
        kinds: dict[str, ColumnKind | None] = dict.fromkeys(marks, "word")
        table, columns = self._read_columns(kinds | {self.windowing.label: self._label_kind} | dict.fromkeys(features))
        time, group = self._time_column(table, columns), columns.get(self.windowing.group)
        series = np.zeros(table.rows, int) if group is None else group.values
        bad: dict[str, Array] = {}
        qualities = []
        for mark, quantities in marks.items():
            is_bad = bad_wide_readings(mark, marks, columns, series, tallies)
            if is_bad.any():
                bad |= {name: bad.get(name, False) | is_bad for name in quantities}
                qualities.append(mark)
        self._note_qualities(qualities)
        features = tuple(name for name in features if name not in qualities)
        _check_feature_kinds(table, {name: columns[name] for name in features}, self.windowing)
        is_marked = self._marked_rows(table, used=qualities)
        values = {name: columns[name] for name in (*features, self.windowing.label) if name in columns}
        if self.purpose == "training" and self.windowing.resampled:
            changes_only = any(is_written_on_change(values[name], series) for name in features)
            self.windowing = replace_in_struct(self.windowing, changes_only=changes_only)
        if time is not None and (tags := tags or self._split_tags(features, is_wide=True)):
            stack = long_table.MachineStack(tags, table)
            features, values = stack.quantities, stack.columns(values)
            bad = {
                name: each.values > 0
                for name, each in stack.columns({n: Column("boolean", m) for n, m in bad.items()}).items()
            }
            time, group, is_marked = stack.repeated(time), stack.group, np.resize(is_marked, len(stack.group.values))
            table = stack.table(values)
        all_rows = np.arange(table.rows)
        readings = {name: Readings(all_rows, column) for name, column in values.items()}
        if self.windowing.resampled and time is not None:
            for name in features:
                is_bad = bad.get(name, np.zeros(table.rows, bool))
                found = Readings(all_rows, without(values[name], is_bad) if name in bad else values[name])
                readings[name] = found.where(~values[name].missing | is_bad) if self.windowing.changes_only else found
            return self._resample(table, time, group, readings, features, is_marked, bad)
        left_out = np.logical_or.reduce([is_marked, *bad.values()])
        for name, column in self._without_error_codes(readings, time, group).items():
            left_out |= np.isinf(column.values) & np.isfinite(values[name].values)
            values[name] = column
        return self._in_order(table, time, group, values, features, left_out)

    # -- long tables ---------------------------------------------------------------------------

    def _read_long(self, layout: LongColumns, tallies: MarkTallies | None) -> SeriesColumns:
        if self.options.private and not self.options.features:
            raise DataError(
                public(
                    "the names of the quantities stand in the rows, and must not leave the node; "
                    "list them in data.features"
                )
            )
        label_columns = self._label_columns()
        kinds: dict[str, ColumnKind | None] = dict.fromkeys((*layout.quantity, *layout.tags, *layout.codes), "word")
        kinds |= dict.fromkeys(layout.more_values, "number")
        kinds |= dict.fromkeys(label_columns, self._label_kind)
        has_classes_among_values = self.options.labelled and not self.options.regression and not label_columns
        table, columns = self._read_long_columns(kinds, layout.value, has_classes_among_values)
        if self.purpose == "training" or layout.quantity != self.windowing.quantity:
            layout = long_table.with_naming_tags(layout, columns)
        self.windowing = replace_in_struct(self.windowing, resampled=True, quantity=layout.quantity, value=layout.value)
        time = self._time_column(table, columns)
        assert time is not None
        group = columns.get(self.windowing.group)
        rows_by_name = long_table.rows_by_quantity(table, [columns[name] for name in layout.quantity])
        if not self.options.features:
            kept = long_table.without_service_rows(rows_by_name, columns[layout.value].values, time.values)
            wanted = (self.options.label, *self.options.ignore)
            if remarks := [name for name in rows_by_name if name not in kept and name not in wanted]:
                self.notes.append(
                    f"{self.location}: rare tags with one value are left out as the logger's remarks: "
                    f"{format_column_names(remarks)}; list the quantities in data.features to keep one"
                )
            rows_by_name = {name: rows for name, rows in rows_by_name.items() if name not in remarks}
        values, qualities = self._good_values(table, layout, columns, tallies)
        rows_by_name = self._under_the_jobs_names(rows_by_name)
        if pairs := self._split_tags(rows_by_name):
            rows_by_name, group = long_table.by_machine(rows_by_name, pairs, table.rows)
        rows_by_name |= {feature: rows_by_name[name] for name, feature in self._matches(rows_by_name).items()}
        numeric = [name for name, rows in rows_by_name.items() if values.are_numbers(rows)]
        absent = [repr(name) for name in self.options.features if name not in rows_by_name]
        if absent and self.purpose == "prediction" and not self.keeps_missing:
            raise DataError(
                f"{self.location} has no readings of {format_column_names(absent)}, on which the model was trained; "
                "export all its quantities, each from the last reading before the time that you ask about"
            )
        try:
            features = self._choose_features(numeric, dict.fromkeys((*rows_by_name, *label_columns)))
        except (
            DataError
        ) as error:  # it lists names that come from the rows, so only its public form may travel unsealed
            raise type(error)(Problem(str(error), problem_of(error).public)) from None
        label = self.windowing.label
        readings = {name: values.readings(rows_by_name[name]) for name in features}
        if self.purpose != "prediction":
            tags = {name: columns[name] for name in layout.tags if name not in qualities}
            long_table.check_tags(self.location, tags, group, readings.values())
        if label in label_columns:
            readings[label] = Readings(np.arange(table.rows), columns[label])
        elif label in rows_by_name and label not in readings:
            readings[label] = (values.readings if self.options.regression else values.words)(rows_by_name[label])
        self._report_layout(layout, features, [name for name in rows_by_name if name not in (*numeric, label)])
        marks = {
            name: _held(marked_rows(name, values.words(rows).column, self.options), rows, time, group)
            for name, rows in rows_by_name.items()
            if not self.options.labelled and (name == self.options.label or may_mark_faults(split_words(name)))
        }
        is_marked = self._marked_rows(table, marks, (*layout.quantity, layout.value, *qualities))
        return self._resample(table, time, group, readings, features, is_marked, dict.fromkeys(features, values.is_bad))

    def _good_values(
        self, table: Table, layout: LongColumns, columns: Mapping[str, Column], tallies: MarkTallies | None
    ) -> tuple[MixedValues, list[str]]:
        """Return the values without those of bad quality, and the columns that have marked some."""
        column = columns[layout.value]
        for name in layout.more_values if column.kind == "number" else ():
            column = Column("number", np.where(column.missing, columns[name].values, column.values))
        values = MixedValues(table, layout.value, column, self.options)
        names = [name for name in (*layout.tags, *layout.codes) if self._may_be_quality(name)]
        if not names:
            return values, []
        series = joined(columns[name].values for name in (self.windowing.group, *layout.quantity) if name)
        masks = {name: bad_readings(name, columns[name], values.numbers, series, tallies) for name in names}
        qualities = [name for name in names if masks[name].any()]
        values.leave_out(np.logical_or.reduce([*masks.values()]))
        if values.is_bad.all():
            reason = "every reading is marked as bad; export a time in which the sensors worked"
            raise NoUsableRowsError(f"{self.location}: {reason}", reason)
        self._note_qualities(qualities)
        return values, qualities

    def _split_tags(self, tags: Collection[str], is_wide: bool = False) -> dict[str, tuple[str, str]]:
        """Return the machine and the quantity of each tag that is used, for a model that learns each machine."""
        features = self.options.features
        may_split = (
            self.keeps_missing
            and self.windowing.time
            and not self.windowing.group
            and not any(name in tags for name in features)
        )
        if not (may_split if self.purpose == "training" else self.windowing.machines_in_tags):
            return {}
        if features:
            pairs = {tag: pair for tag in tags if (pair := split_tag(tag, features))[1] in features}
        else:
            pairs = split_tags([tag for tag in tags if tag not in self.options.ignore], is_wide)
        if not any(machine for machine, _ in pairs.values()):
            return {}
        self.windowing = replace_in_struct(self.windowing, machines_in_tags=True)
        self.notes.append(f"{self.location}: the beginning of each tag names a machine, and the rest a quantity")
        return pairs

    def _under_the_jobs_names(self, rows_by_name: dict[str, Array]) -> dict[str, Array]:
        """Rename the recorded quantities that the job or the model knows by an alias."""
        options = self.options
        wanted = [name for name in (*options.features, *options.ignore, options.label, self.windowing.label) if name]
        resolved = resolve_names([name for name in wanted if name not in rows_by_name], self.source.files)
        replaced = set(resolved.values()).difference(wanted)
        kept = {name: rows for name, rows in rows_by_name.items() if name not in replaced}
        return kept | {alias: rows_by_name[name] for alias, name in resolved.items() if name in rows_by_name}

    def _label_columns(self) -> list[str]:
        """Return the columns that may be the label of a long table. Without one, the label is a quantity."""
        if not self.options.labelled:
            return []
        label = self.options.label if self.purpose == "training" else self.windowing.label
        if label:
            return [label] if label in self.positions else []
        return [name for name in self.positions if name.lower() in LABEL_COLUMNS]

    def _read_long_columns(
        self, kinds: Mapping[str, ColumnKind | None], value: str, as_words: bool
    ) -> tuple[Table, dict[str, Column]]:
        """Read the columns, with the values as numbers if all are, and otherwise as words."""
        if not as_words:
            try:
                return self._read_columns({**kinds, value: "number"})
            except AmbiguousDataError:
                raise
            except DataError:  # any fault but a word among the values is found again below
                pass
        return self._read_columns({**kinds, value: "word"})

    def _report_layout(self, layout: LongColumns, features: Sequence[str], text_quantities: Sequence[str]) -> None:
        if self.options.features:
            return
        self.notes.append(
            f"{self.location}: each name in {format_column_names(layout.quantity)} becomes a column "
            f"with the readings in {layout.value} ({len(features)} columns)"
        )
        if left_out := [repr(name) for name in text_quantities if name not in self.options.ignore]:
            self.notes.append(
                f"{self.location}: quantities without numbers are left out: {format_column_names(left_out, 4)}"
            )

    # -- steps for both ------------------------------------------------------------------------

    def _may_be_quality(self, name: str) -> bool:
        """The marks of faults in a log to replay are only a guess, and may turn out to be a quality."""
        is_label = name in (self.options.label, self.windowing.label)
        return name not in self.options.features and (
            not is_label or (self.keeps_missing and self.purpose == "prediction")
        )

    def _note_qualities(self, names: Collection[str]) -> None:
        if names:
            self.notes.append(
                f"{self.location}: readings that {format_column_names(names, 4)} marks as bad count as missing"
            )
        if self.windowing.label in names:
            self.windowing = replace_in_struct(self.windowing, label="")

    def _choose_features(self, candidates: list[str], all_names: Collection[str]) -> tuple[str, ...]:
        """Return the features in the model's order, and record the label. `candidates` are the names that qualify."""
        features = self.options.features
        if self.purpose == "training":
            features, label = self._select_for_training(candidates, all_names)
            skips_missing = self.options.missing == "drop"
            self.windowing = replace_in_struct(self.windowing, label=label, skips_missing=skips_missing)
        if self.keeps_missing:
            features = tuple(name for name in features if name in all_names) or features
        self._require("data.features", features, all_names)
        if self.purpose != "prediction":
            self._require("data.label", [self.windowing.label], all_names)
        return features

    def _select_for_training(self, candidates: list[str], all_names: Collection[str]) -> tuple[tuple[str, ...], str]:
        options, windowing = self.options, self.windowing
        file = self.source.files[0]
        if unknown := [name for name in options.ignore if name not in all_names and name not in self.positions]:
            self.notes.append(f"{file} has no column {format_column_names(unknown)} to ignore")
        usable = [name for name in candidates if name not in options.ignore]
        label = ""
        if not options.labelled:
            usable = drop_label_columns(file, usable, options, self.notes)
        elif windowing.forecast or options.label == windowing.group:
            label = find_label_column(file, list(all_names), options.label)
        else:
            reserved = (windowing.time, windowing.group, *options.ignore, *(() if options.label else options.features))
            label = find_label_column(file, [name for name in all_names if name not in reserved], options.label)
        if not windowing.forecast:
            if label in options.features:
                raise DataError(
                    public(
                        f"data.features names {label}, which is the label; "
                        "to predict its next values set data.windows.forecast"
                    )
                )
            usable = [name for name in usable if name != label]
        id_name = None if options.features else find_id_column(file, self.positions, label, options)
        if id_name in usable:
            self.notes.append(
                f"{file}: column {id_name} is not used as a feature; "
                "list it in data.features if it is one, or name it in data.windows.group"
            )
            usable = [name for name in usable if name != id_name]
        features = options.features or tuple(sorted(usable, key=natural_sort_key))
        if not features:
            raise DataError(
                f"{file} has no feature columns (found: {format_column_names(self.positions)})",
                "the table has no feature columns",
            )
        return features, label

    def _marked_rows(self, table: Table, marks: Mapping[str, Array] | None = None, used: Sequence[str] = ()) -> Array:
        """Return the mask of the faults that the columns mark, or the quantities in `marks`."""
        if self.purpose == "prediction":
            return np.zeros(table.rows, bool)
        used = (*used, self.windowing.time, self.time_partner, self.windowing.group)
        marks = {**read_marks(self.source, self.options, used), **(marks or {})}
        is_later_part = self.keeps_missing and self.purpose == "testing"
        is_marked, notes = merge_marks(self.location, marks, table.rows, self.options, may_be_all=is_later_part)
        self.warnings += notes
        return is_marked

    def _without_error_codes(
        self, readings: Mapping[str, Readings], time: Column | None, group: Column | None
    ) -> dict[str, Column]:
        """Return the columns that had codes. The last reading bridges up to two, and a longer outage is infinite."""
        masks: dict[str, Array] = {}
        if self.purpose != "prediction" and not self.options.private:
            for columns in _by_length(readings):
                masks |= find_error_codes(columns, self.windowing.label, is_series=True)
        self.warnings += error_code_notes(self.location, {name: readings[name].column for name in masks}, masks)
        bridged = {}
        for name, is_code in masks.items():
            latest = _latest(~is_code, readings[name].rows, time, group)
            is_outage = is_code & ((latest < 0) | (np.bincount(latest + 1)[latest + 1] > 3))
            bridged[name] = Column("number", np.where(is_outage, np.inf, readings[name].column.values[latest]))
        return bridged

    def _require(self, key: str, names: Sequence[str], present: Collection[str]) -> None:
        """Raise `DataError` unless the columns or quantities that the job's `key` names are present."""
        if missing := [name for name in names if name and name not in present]:
            needed_by = "on which the model was trained" if self.purpose == "prediction" else "which the job needs"
            raise DataError(
                f"{self.location} has no column {format_column_names(missing)}, {needed_by} ({key}); found: "
                f"{format_column_names(present)}",
                f"the table has no column {format_column_names(missing)}, {needed_by} ({key})",
            )

    @property
    def _label_kind(self) -> ColumnKind:
        return "number" if self.options.regression else "word"

    def _read_columns(self, value_kinds: Mapping[str, ColumnKind | None]) -> tuple[Table, dict[str, Column]]:
        """Read these columns as far as the table has them, and those of the time and the group."""
        time_position = self.positions.get(self.windowing.time)
        is_remembered = time_position is not None and has_remembered_format(
            self.source, time_position, self.conventions
        )
        time_kind: ColumnKind | None = "time" if self.time_partner or is_remembered else None
        kinds: dict[str, ColumnKind | None] = {self.windowing.time: time_kind, self.time_partner: time_kind}
        kinds |= {**value_kinds, self.windowing.group: "word"}
        names = [name for name in kinds if name in self.positions]
        table = self.source.read({self.positions[name]: kinds[name] for name in names}, self.conventions)
        if not table.rows:
            raise DataError(f"{self.location} has no rows", "the table has no rows")
        self.notes += table.notes
        return table, {name: table.columns[self.positions[name]] for name in names}

    def _time_column(self, table: Table, columns: Mapping[str, Column]) -> Column | None:
        name = self.windowing.time
        if not name:
            return None
        time = columns[name]
        if time.kind not in ("time", "number") and not time.missing.all():
            raise DataError(
                f"{table.locate_row(0)}, column {name}: it holds {time.kind}s, "
                "but data.windows.time needs timestamps or numbers; data.format.time_format gives an unusual spelling",
                f"column {name} holds neither timestamps nor numbers, which data.windows.time needs",
            )
        if time.missing.all():
            raise DataError(
                f"{self.location}: column {name} is empty, but data.windows.time needs a time in each row",
                f"column {name} is empty, but data.windows.time needs a time in each row",
            )
        if self.time_partner:
            self.notes.append(f"{self.location}: the columns {name} and {self.time_partner} are joined as the time")
            return join_date_and_clock(time, columns[self.time_partner])
        _check_finite(table, name, time)
        if self.windowing.resampled:
            check_not_ambiguous_digits(self.location, name, time)
        time, note = numbers_as_times(time, self.windowing)
        if note:
            self.notes.append(f"{self.location}: in column {name}, {note}")
        return time

    def _resample(
        self,
        table: Table,
        time: Column,
        group: Column | None,
        readings: Mapping[str, Readings],
        features: tuple[str, ...],
        is_marked: Array,
        bad: Mapping[str, Array],
    ) -> SeriesColumns:
        bridged, cleaned = self._without_error_codes(readings, time, group), {}
        for name, found in readings.items():
            _check_finite(table, name, found.column, found.rows)
            column = bridged.get(name, found.column)
            if is_marked.any():  # infinity spreads to each row in which the reading is averaged or held
                column = Column("number", np.where(is_marked[found.rows], np.inf, column.values))
            cleaned[name] = Readings(found.rows, column)
        resampled = resample_table(
            self.location, table, time, group, cleaned, len(features), self.windowing, bad, self.keeps_missing
        )
        self.windowing = self.windowing.with_period(resampled.period)
        if self.purpose != "prediction":
            lost_rows = [] if self.keeps_missing else lost_row_warnings(self.location, resampled.columns)
            self.warnings += [*resampled.warnings, *lost_rows]
            order = oldest_first(time.values)
            for columns in _by_length(readings):  # counters are hard to find among averages
                ordered = {name: Column(column.kind, column.values[order]) for name, column in columns.items()}
                self.counters += counting_features(ordered, self.windowing.label)
        self.notes += resampled.notes
        new_table = Table(
            len(resampled.time.values),
            dict(enumerate(resampled.columns.values())),
            lambda row: f"{self.location}, at {format_time(resampled.time, row)}",
        )
        left_out = np.logical_or.reduce([np.isinf(column.values) for column in resampled.columns.values()])
        result = self._in_order(
            new_table, resampled.steady_time, resampled.group, resampled.columns, features, left_out
        )
        return replace(result, time=resampled.time, is_read=resampled.is_read)

    def _in_order(
        self,
        table: Table,
        time: Column | None,
        group: Column | None,
        values: Mapping[str, Column],
        features: tuple[str, ...],
        left_out: Array,
    ) -> SeriesColumns:
        """Check the values of the features and the label, sort the rows, and find their gaps, which `left_out` adds to."""
        windowing = self.windowing
        if left_out.any():
            numbers = {name: column.values for name, column in values.items() if column.kind != "word"}
            values = {
                **values,
                **{name: Column("number", np.where(left_out, np.nan, x)) for name, x in numbers.items()},
            }
        columns = {name: column for name, column in ((windowing.time, time), (windowing.group, group)) if column}
        usable = np.ones(table.rows, bool)
        for name, column in {**columns, **values}.items():
            _check_finite(table, name, column)
            is_optional = self.purpose == "prediction" and name == windowing.label and name not in features
            if not (is_optional or (self.keeps_missing and name in features)):
                usable &= ~self._missing_rows(table, name, column, left_out)
        if not usable.any():
            empty = format_column_names(repr(name) for name, column in values.items() if column.missing.all())
            remedy = "give rows with all values"
            if self.purpose != "prediction":
                remedy = "leave the empty columns out with data.ignore"
            raise NoUsableRowsError(
                f"{self.location}: each of its {table.rows} rows lacks a value{empty and f' (empty: {empty})'}; {remedy}",
                "every row lacks a value; leave the empty columns out with data.ignore",
            )
        series = build_series(self.location, table, time, group, usable, windowing)
        return SeriesColumns(
            self.location,
            table.rows,
            {name: values[name] for name in features},
            values.get(windowing.label),
            time,
            group,
            series,
            windowing.with_period(series.period),
            tuple(self.warnings),
            (*self.notes, *series.notes),
            tuple(self.counters),
        )

    def _missing_rows(self, table: Table, name: str, column: Column, left_out: Array) -> Array:
        """Return the mask of the rows without a value. Raise `DataError` if there are any, and none are allowed."""
        is_missing = column.missing
        if name == self.windowing.label and column.kind == "word":
            # The last entry is for the index -1 of a missing word.
            is_missing = np.array([*(not normalise_label(word) for word in column.words), True])[column.values]
        is_empty = is_missing & ~left_out
        if not is_empty.any() or self.windowing.skips_missing or self.windowing.resampled:
            return is_missing
        finding = f"{table.locate_row(int(is_empty.argmax()))}, column {name}: the value is missing"
        if self.purpose != "prediction":
            remedy = (
                "complete or remove the row, or set data.missing: drop, with which it leaves a gap, "
                "or data.windows.period, with which the last value is held"
            )
            raise DataError(f"{finding}; {remedy}", f"in column {name}, a value is missing; {remedy}")
        self.notes.append(f"{finding}; each such row leaves a gap")
        return is_missing


def _by_length(readings: Mapping[str, Readings]) -> list[dict[str, Column]]:
    columns_by_length: dict[int, dict[str, Column]] = {}
    for name, found in readings.items():
        columns_by_length.setdefault(len(found.rows), {})[name] = found.column
    return [*columns_by_length.values()]


def _latest(is_chosen: Array, rows: Array, time: Column | None, group: Column | None) -> Array:
    """Return for each of `rows` the index of the latest chosen one in its group, which may be itself, or else -1."""
    groups = np.zeros(len(rows)) if group is None else group.values[rows]
    order = np.lexsort((groups,) if time is None else (~is_chosen, time.values[rows], groups))
    latest = np.empty_like(order)
    latest[order] = order[np.maximum.accumulate(np.arange(len(order)) * is_chosen[order])]
    return np.where(is_chosen[latest] & (groups[latest] == groups), latest, -1)


def _held(marks: Array, rows: Array, time: Column, group: Column | None) -> Array:
    """Spread the marks of a quantity, which has these rows of a long table, to all rows until its next reading."""
    state = np.full(len(time.values) + 1, -1, np.int8)
    state[rows] = marks
    return np.asarray(state[_latest(state[:-1] >= 0, np.arange(len(time.values)), time, group)] > 0)


def _matched_features(names: Collection[str], features: Sequence[str], renamed: Collection[str] = ()) -> dict[str, str]:
    matcher = ColumnMatcher(features, renamed)
    matcher.learn(names)
    return matcher.columns_by_name


def _ignoring_case(positions: dict[str, int], wanted_names: Collection[str]) -> dict[str, int]:
    """Spell the columns as the model does, since for prediction the letter case of a name does not matter."""
    wanted_by_folded_name = {name.casefold(): name for name in wanted_names if name not in positions}
    folded_names = [name.casefold() for name in positions]
    renamed = {}
    for (name, position), folded_name in zip(positions.items(), folded_names, strict=True):
        is_only_match = folded_name in wanted_by_folded_name and folded_names.count(folded_name) == 1
        renamed[wanted_by_folded_name[folded_name] if is_only_match and name not in wanted_names else name] = position
    return renamed


def _check_finite(table: Table, name: str, column: Column, rows: Array | None = None) -> None:
    """Raise `DataError` for a number that does not fit float32. `rows` are the column's rows in `table`, if not all."""
    if column.kind == "word":
        return
    checked = replace(table, columns={0: Column(column.kind, np.where(column.missing, 0.0, column.values))})
    if rows is not None:
        checked = replace(checked, locate_row=lambda row: table.locate_row(int(rows[row])))
    check_numeric_column(checked, 0, name, "correct or remove the row")


def _check_feature_kinds(table: Table, features: Mapping[str, Column], windowing: Windowing) -> None:
    """Raise `AmbiguousDataError` if a feature holds words or times."""
    for name, column in features.items():
        if column.kind not in ("word", "time") or column.missing.all():
            continue
        key = "group" if column.kind == "word" else "time"
        remedy = "leave it out with data.ignore"
        if column.kind == "word":
            remedy += "; if a column names what each row has measured, set data.windows.quantity"
        if not getattr(windowing, key):
            remedy = f"name the column in data.windows.{key}, or {remedy}"
        raise AmbiguousDataError(
            f"{table.locate_row(0)}, column {name}: windows hold numbers and booleans, not {column.kind}s; {remedy}",
            f"column {name} holds {column.kind}s, but windows hold numbers and booleans; {remedy}",
        )
