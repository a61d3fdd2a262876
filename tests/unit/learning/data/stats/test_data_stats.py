"""Fleet-wide data statistics: their accuracy, what stays on a node, and which answers are rejected."""

from __future__ import annotations

from pathlib import Path
from typing import Any

import msgspec
import numpy as np
import pytest
from msgspec.structs import replace

from fog_common.errors import ConfigError
from fog_common.identity.authority import CertificateAuthority
from fog_common.wire.api.data_stats import ColumnStats, DataStats
from fog_common.wire.data.data_stats import MIN_ROWS, DatasetSummary, StatsAnswer, StatsQuery
from fog_learning.data.stats.answer import _without_values
from fog_learning.data.stats.measure import merge_small_bins
from fog_learning.job.sections import Data
from fogctl.show.data_stats import column_lines, stats_lines
from support.data_stats import DirectStatsClient, sensor_columns, write_skewed_tables, write_table
from support.identities import keyring


def fleet_of(folder: Path, *tables: dict[str, Any], **options: Any) -> DirectStatsClient:
    return DirectStatsClient(
        {f"pi-{at}": write_table(folder / f"{at}.csv", table) for at, table in enumerate(tables, 1)}, **options
    )


def column(stats: Any, name: str) -> ColumnStats:
    return next(each for each in stats.columns if each.name == name)


def finding_texts(stats: DataStats) -> list[str]:
    return [finding.text.partition(" (")[0] for finding in stats.findings]


def last_summary(fleet: DirectStatsClient) -> DatasetSummary:
    """The last answer of an unsealed fleet."""
    last = fleet.messages[-1]
    assert isinstance(last, StatsAnswer) and isinstance(last.figures, bytes)
    return msgspec.msgpack.decode(last.figures, type=DatasetSummary)


@pytest.fixture(scope="module")
def authority() -> CertificateAuthority:
    return CertificateAuthority.new("main")


def test_fleet_statistics_equal_those_of_the_pooled_rows(tmp_path: Path):
    tables = [sensor_columns(seed, rows) for seed, rows in enumerate((150, 400, 900))]
    stats = fleet_of(tmp_path, *tables).stats()
    values, found = np.concatenate([table["pressure"] for table in tables]), column(stats, "pressure")
    assert (stats.rows, stats.label, stats.findings) == (1450, "label", ())
    assert (found.mean, found.deviation) == pytest.approx((values.mean(), values.std()), abs=0.03 * values.std())
    assert found.quartiles == pytest.approx(np.quantile(values, [0.25, 0.5, 0.75]), abs=0.05 * values.std())
    assert found.histogram is not None
    exact = np.bincount(np.searchsorted(found.histogram.edges, values, side="right"), minlength=34)
    assert np.abs(exact - found.histogram.counts).sum() < 0.07 * len(values)
    names, counts = np.unique(np.concatenate([table["label"] for table in tables]), return_counts=True)
    assert column(stats, "label").counts == dict(zip(names, counts, strict=True))
    assert all(node.distance is not None and node.distance < 0.15 for node in stats.nodes)


def test_findings_name_the_nodes_whose_data_differs(tmp_path: Path):
    stats = DirectStatsClient(write_skewed_tables(tmp_path)).stats()
    assert finding_texts(stats) == [
        "pi-2: pressure is missing in 40 of 400 rows",
        "pi-2: class fault is missing, or in fewer than 10 rows",
        "pi-3: temperature looks like another unit",
    ]
    assert (stats.nodes[2].distance, stats.nodes[2].farthest) == (pytest.approx(1.0, abs=0.01), "temperature")


@pytest.mark.parametrize(
    ("mean", "factor", "offset", "finding"),
    [
        (21, 1, 273.15, "looks like another unit"),
        (1013, 100, 0, "looks like another unit"),
        (1013, 0.001, 0, "looks like another unit"),
        (0, 9.81, 0, "looks like another unit"),
        (21, 1, 30, "lies far from the other nodes' values"),
        (1013, 10, -9117, "varies much more than on other nodes"),
        (21, 1.3, -2, ""),
    ],
)
@pytest.mark.parametrize("nodes", [2, 4])
def test_a_different_unit_is_distinguished_from_a_shifted_distribution(
    tmp_path: Path, mean: float, factor: float, offset: float, finding: str, nodes: int
):
    tables = [{"v": np.random.default_rng(seed).normal(mean, 3, 100)} for seed in range(nodes)]
    tables[-1]["v"] = tables[-1]["v"] * factor + offset
    assert finding_texts(fleet_of(tmp_path, *tables).stats()) == ([f"pi-{nodes}: v {finding}"] if finding else [])


def test_constant_missing_empty_and_mistyped_columns_are_reported(tmp_path: Path):
    tables = [sensor_columns(seed) | {"site": ["hall"] * 400} for seed in range(4)]
    tables[0]["pressure"] = np.full(400, 0.1)
    del tables[1]["mode"]
    tables[2]["temperature"] = tables[2]["mode"]
    tables[3] |= {"pressure": np.full(400, np.nan), "extra": range(400)}
    assert finding_texts(fleet_of(tmp_path, *tables).stats()) == [
        "pi-2: no column mode",
        "pi-4: a column extra that the other nodes lack",
        "pi-3: temperature holds words, but numbers on other nodes",
        "pi-4: pressure is empty, or has fewer than 10 values",
        "pi-1: pressure is constant",
        "all nodes: site is constant",
    ]


def test_the_label_column_may_be_absent_integer_or_continuous(tmp_path: Path):
    fleet = fleet_of(tmp_path, {"state": [0, 1.0] * 20, "power": np.arange(40) / 3})
    assert (fleet.stats().label, fleet.stats().findings) == ("", ())
    assert column(fleet.stats(label="state"), "state").counts == {"0": 20, "1": 20}
    assert column(fleet.stats(label="power"), "power").mean == pytest.approx(6.5)
    assert finding_texts(fleet.stats(label="status")) == ["pi-1: no column status"]


def test_a_class_or_word_that_is_rare_everywhere_is_reported_without_its_name(tmp_path: Path):
    fleet = fleet_of(tmp_path, {"label": ["idle", "run"] * 20 + ["Idle"]})
    assert finding_texts(fleet.stats()) == [
        "pi-1: some classes have fewer than 10 rows; they may be misspelt"
    ] and "Idle" not in repr(fleet.messages)
    fleet = fleet_of(tmp_path, {"mode": ["idle", "run"] * 20 + ["Idle"], "v": range(41)})
    assert finding_texts(fleet.stats()) == ["pi-1: mode has words in fewer than 10 rows; they may be misspelt"]


def test_daily_files_and_the_test_part_are_read_with_times_and_booleans(tmp_path: Path):
    for day, name in enumerate(("train-1", "train-2", "test"), 1):
        times = [f"2026-03-0{day} 12:{minute:02}:00" for minute in range(20)]
        write_table(tmp_path / f"{name}.csv", {"time": times, "open": ["true", "false"] * 10})
    stats = DirectStatsClient({"pi-1": tmp_path, "pi-2": tmp_path / "test.csv"}).stats()
    assert (stats.rows, stats.findings, column(stats, "open").counts) == (80, (), {"true": 40, "false": 40})
    assert "2026-03-02 18:16" in stats_lines(stats)[3] and stats.nodes[0].distance == 0


def test_images_are_measured_per_channel(tmp_path: Path):
    images = [np.random.default_rng(seed).integers(0, 256, (60, 3, 8, 8)) for seed in range(4)]
    for at, x in enumerate(
        (images[0].astype(np.uint8), images[1].astype(np.uint8), images[2] / 255, images[3][:, :, :6].astype(np.uint8))
    ):
        np.savez(tmp_path / f"{at}.npz", x=x, y=np.arange(60) % 2)
    fleet = DirectStatsClient({f"pi-{at + 1}": tmp_path / f"{at}.npz" for at in range(4)})
    stats = fleet.stats()
    assert column(stats.nodes[0], "channel 2").mean == pytest.approx(images[0][:, 1].mean(), abs=4)
    assert column(stats, "label").counts == {"0": 120, "1": 120}
    assert finding_texts(stats) == [
        "pi-4: the examples are arrays of shape [3, 6, 8], but arrays of shape [3, 8, 8] on other nodes",
        *(f"pi-3: channel {at} looks like another unit" for at in (1, 2, 3)),
    ]
    assert min(count for *_, count in last_summary(fleet).columns["channel 1"].bin_runs) >= 10 * 6 * 8


def test_small_counts_rare_words_and_extremes_stay_on_the_node(tmp_path: Path):
    table = sensor_columns(1) | {"name": ["Ada Lovelace"] * 9 + ["nobody"] * 391, "rare": [77.25] * 12 + [np.nan] * 388}
    table["temperature"][:3] = np.nan
    table["pressure"][0] = 5000.5
    fleet = fleet_of(tmp_path, table)
    stats, columns = fleet.stats(), last_summary(fleet).columns
    assert (columns["name"].category_counts, columns["temperature"].missing, columns["rare"].moments) == (
        {"nobody": 391},
        None,
        None,
    )
    assert columns["pressure"].bin_runs[-1][1] < 34
    assert "pi-1: temperature is missing in fewer than 10 rows" in finding_texts(stats)


def test_merged_bins_hold_ten_values_and_hide_the_minimum():
    assert merge_small_bins([0, 0, 1, 4, 6, 3, 50, 10, 9, 0, 1, 2, 0], 10) == (
        (0, 5, 11),
        (6, 7, 50),
        (7, 8, 10),
        (8, 11, 10),
    )


def test_a_node_with_too_few_rows_shares_no_statistics(tmp_path: Path):
    assert Data(name="any").min_rows == MIN_ROWS
    fleet = fleet_of(tmp_path, sensor_columns(1, 19), sensor_columns(2, 9))
    stats = fleet.stats()
    assert [(node.rows, node.columns) for node in stats.nodes] == [(19, ()), (None, ())] and last_summary(
        fleet
    ) == DatasetSummary()
    assert finding_texts(stats) == ["all nodes: fewer than 20 rows, which is too few to share statistics"]
    assert fleet.stats(min_rows=10).rows == 19


@pytest.mark.parametrize("label", ["", "temperature"])
def test_withheld_class_counts_do_not_leave_under_another_label(tmp_path: Path, label: str):
    fleet = fleet_of(tmp_path, sensor_columns(1) | {"code": np.arange(400) % 3}, withholding=("pi-1",))
    fleet.stats(label=label)
    described = {
        name
        for name, each in last_summary(fleet).columns.items()
        if each.category_counts or each.moments or each.bin_runs
    }
    assert described == {"temperature", "pressure"} - {label}


def test_unreadable_files_are_a_finding_that_quotes_no_value(tmp_path: Path):
    fleet = fleet_of(tmp_path, sensor_columns(1), {"v": [*range(399), "secret"]})
    fleet.paths = {**fleet.paths, "pi-3": tmp_path / "gone"}
    stats = fleet.stats()
    assert stats.rows == 400 and [(each.kind, each.nodes) for each in stats.findings] == [
        ("unreadable", ("pi-2",)),
        ("unreadable", ("pi-3",)),
    ]
    assert "line 401" in stats.findings[0].text and "secret" not in repr(fleet.messages)


def test_skip_rows_cannot_leak_a_data_row_as_column_names(tmp_path: Path):
    fleet = fleet_of(tmp_path, {"name": [f"person-{at}" for at in range(40)], "weight": np.arange(40) + 60.5})
    for format in ({"skip_rows": 3, "header": True}, {"skip_rows": 3, "header": True, "separator": "|"}):
        assert fleet.stats(format=format).columns[0].name == "column 1"
    assert "person-" not in repr(fleet.messages)
    fleet.paths["pi-1"].write_text("Weights\n" + fleet.paths["pi-1"].read_text())
    assert [each.name for each in fleet.stats(format={"skip_rows": 1}).columns] == ["name", "weight"]


def test_the_first_row_of_a_headerless_text_table_is_not_sent_as_column_names(tmp_path: Path):
    (file := tmp_path / "a.csv").write_text("".join(f"person-{at},{('flu', 'cold')[at % 2]}\n" for at in range(40)))
    fleet = DirectStatsClient({"pi-1": file})
    assert [each.name for each in fleet.stats().columns] == ["column 1", "column 2"] and "person-" not in repr(
        fleet.messages
    )


@pytest.mark.parametrize(
    ("rows", "kept", "value"),
    [
        ("x;7,654\n" * 30, "set data.format.decimal to '.' or ','", "654"),
        ("x;9876.5\n" * 30 + "x;765", "add a line end", "765"),
    ],
    ids=["unclear", "cut"],
)
def test_a_read_error_keeps_its_remedy_but_quotes_no_value(tmp_path: Path, rows: str, kept: str, value: str):
    (file := tmp_path / "a.csv").write_text("a;b\n" + rows)
    (finding,) = DirectStatsClient({"pi-1": file}).stats().findings
    assert kept in finding.text and value not in finding.text.replace(str(file), "")


def test_a_message_about_an_ambiguous_number_omits_the_number(tmp_path: Path):
    (file := tmp_path / "a.csv").write_text("a;b\n" + "7,654;1\n" * 20 + "1.5;1\n")
    fleet = DirectStatsClient({"pi-1": file})
    fleet.stats()
    assert "654" not in "".join((last_summary(fleet).problem, *last_summary(fleet).notes)).replace(str(file), "")
    assert (
        _without_values("/d/2026 a.csv, line 12: '7,654' may be 7.654 or -7654; 3 fields")
        == "/d/2026 a.csv, line 12: '…' may be … or …; 3 fields"
    )


def test_sealed_statistics_equal_plain_ones_and_are_unreadable_in_transit(
    tmp_path: Path, authority: CertificateAuthority
):
    plain, sealed = (
        DirectStatsClient(write_skewed_tables(tmp_path)),
        DirectStatsClient(write_skewed_tables(tmp_path), authority),
    )
    assert sealed.stats() == plain.stats()
    assert [b"pressure" in msgspec.msgpack.encode(each) for each in plain.messages[-2:]] == [True, True]
    assert not any(b"pressure" in msgspec.msgpack.encode(each) for each in sealed.messages)


def test_a_query_or_answer_altered_in_transit_is_rejected(tmp_path: Path, authority: CertificateAuthority):
    fleet = fleet_of(tmp_path, sensor_columns(1), authority=authority)
    other = keyring(authority, "pi-9").certificate
    for kind, change, text in [
        (
            StatsAnswer,
            lambda answer: replace(answer, figures=msgspec.msgpack.encode(DatasetSummary(50))),
            "it is not sealed",
        ),
        (StatsQuery, lambda query: replace(query, request=replace(query.request, label="mode")), "altered on its way"),
        (
            StatsQuery,
            lambda query: replace(query, request=replace(query.request, certificate=other)),
            "does not belong to operator ada",
        ),
        (
            StatsQuery,
            lambda query: replace(query, request=replace(query.request, limits=b"\x80")),
            "only one of query and answer would be sealed",
        ),
    ]:
        fleet.intercept = lambda message, kind=kind, change=change: (
            change(message) if isinstance(message, kind) else message
        )
        stats = fleet.stats()
        assert stats.rows == 0 and text in stats.findings[0].text


@pytest.mark.parametrize(
    "wrong",
    [
        {"moments": (float("nan"), 1.0)},
        {"moments": (0.0, -1.0)},
        {"missing": 51},
        {"missing": 50, "moments": (0.0, 1.0)},
        {"runs": [(3, 2, 10)]},
        {"runs": [(0, 35, 10)]},
        {"runs": [(0, 2, 30), (2, 3, 30)]},
        {"words": {"a": 10}},
        {"kind": "word", "words": {"a": 51}},
    ],
)
def test_impossible_statistics_exclude_only_the_node_that_sent_them(tmp_path: Path, wrong: dict[str, Any]):
    fleet = fleet_of(tmp_path, sensor_columns(1, 100), sensor_columns(2, 20))
    encoded_summary = msgspec.msgpack.encode({"rows": 50, "columns": {"pressure": {"kind": "number"} | wrong}})
    fleet.intercept = lambda message: (
        replace(message, figures=encoded_summary) if getattr(message, "node", "") == "pi-2" else message
    )
    stats = fleet.stats()
    assert stats.rows == 100 and finding_texts(stats)[0].startswith("pi-2: the answer fails its check")


def test_control_codes_and_markup_in_names_and_values_are_not_interpreted(tmp_path: Path):
    stats = fleet_of(tmp_path, {"a\x1b[2J[red]": ["\x1b]0x\x07"] * 20, "v": range(20)}).stats()
    assert stats.findings[0].text == "pi-1: a�[2J[red] is constant (�]0x�)"
    assert "[red]" in stats_lines(stats)[3] and column_lines(stats, stats.columns[0].name)


@pytest.mark.parametrize(
    ("options", "text"),
    [
        ({"nodes": ["pi-7"]}, "not on pi-7, but on pi-1"),
        ({"min_rows": 9}, "at least 10"),
        ({"format": {"decimals": ","}}, "decimal"),
    ],
)
def test_wrong_arguments_are_refused_before_a_node_is_asked(tmp_path: Path, options: dict[str, Any], text: str):
    fleet = fleet_of(tmp_path, sensor_columns(1, 20))
    with pytest.raises(ConfigError, match=text):
        fleet.stats(**options)
    assert not fleet.messages
