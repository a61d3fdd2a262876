"""How nodes agree on an encoding of words, booleans, times and missing values, and how raw columns are encoded."""

from __future__ import annotations

from datetime import datetime, timedelta, timezone
from pathlib import Path
from typing import Any

import msgspec
import numpy as np
import pytest
from msgspec import UNSET

from fog_common.errors import ConfigError
from fog_common.sealing.vocabulary import vocabulary_of
from fog_common.wire.data.inputs import ExampleSummary, InputColumn, Inputs, NodeColumn
from fog_coordinator.preflight.consistency import _late_examples_problem, _shape_mismatch
from fog_learning.data import DataError, Dataset
from fog_learning.data.loading import load_dataset
from fog_learning.data.moments import describe_examples
from fog_learning.data.requests.dataframes import encode_dataframe
from fog_learning.data.scaling import derive_model_inputs
from fog_learning.data.tables.columns import column_kinds, merge_vocabularies, with_encoded_columns
from fog_learning.data.tables.encoding import encode_raw_rows
from fog_learning.job.sections import Data, JobFile
from fog_learning.training.backends.data_checks import column_problems
from fog_learning.training.backends.model_outline import full_dataset
from fog_learning.validation.job_reader import job_from
from support.rooms import JOB, LOCAL_JOB, write_rooms


def read(folder: Path, train: str, test: str = "", **data: Any) -> Dataset:
    """Rows are separated by spaces."""
    folder.mkdir(exist_ok=True)
    for name, rows in (("train", train), ("test", test or train)):
        (folder / f"{name}.csv").write_text(rows.replace(" ", "\n") + "\n")
    job = job_from(JOB | {"data": {"name": "rooms", **data}})
    return full_dataset(job, load_dataset, {"rooms": str(folder)}, {}, job.data)


def agreed_inputs(datasets: list[Dataset], **keys: Any) -> Inputs:
    data = msgspec.convert(keys, Data)
    summaries = [describe_examples(dataset, data) for dataset in datasets]
    raw = derive_model_inputs(data, summaries)
    return with_encoded_columns(raw, merge_vocabularies(raw.features, column_kinds(raw), map(vocabulary_of, summaries)))


def test_a_column_sorts_before_those_that_add_a_number_to_its_name(tmp_path: Path) -> None:
    dataset = read(tmp_path, "temp10,temp2,temp,y 1,2,3,0 4,5,6,1")
    assert dataset.features == ("temp", "temp2", "temp10")


def test_the_vocabulary_holds_the_words_that_some_node_has_in_ten_rows(tmp_path: Path) -> None:
    one = read(tmp_path / "1", "w,y" + " b,0" * 10 + " rare,1" * 9 + " a,1", "w,y c,0 b,1 new,0")
    other = read(tmp_path / "2", "w,y" + " c,0" * 10 + " a,1" * 10 + " rare,1" * 9)
    inputs = agreed_inputs([one, other])
    assert inputs.columns == (InputColumn("w", "word", ("a", "b", "c")),) and (inputs.shape, inputs.features) == (
        (3,),
        ("w",),
    )
    assert encode_raw_rows(inputs.columns, one.columns, one.train_x)[[0, 10, 19]].tolist() == [
        [0, 1, 0],
        [0, 0, 0],
        [1, 0, 0],
    ]
    assert encode_raw_rows(inputs.columns, one.columns, one.test_x).tolist() == [[0, 0, 1], [0, 1, 0], [0, 0, 0]]


def test_a_numeric_table_needs_no_column_encoding(tmp_path: Path) -> None:
    dataset = read(tmp_path, "a,y 1,0 ,1 2,1 3,", missing="drop")
    assert (
        dataset.columns == ()
        and dataset.train_x.tolist() == [[1], [2]]
        and derive_model_inputs(Data(), [describe_examples(dataset, Data())]).columns is UNSET
    )
    assert "2 of 4 rows lack a value" in dataset.notes[0] and dataset.notes[0].endswith("line 3")


def test_missing_values_are_filled_with_the_mean_over_all_nodes(tmp_path: Path) -> None:
    tables = ("a,y 1,0 3,1" + " ,0" * 8, "a,y 5,0 7,1 14,0", "a,y 1000,0 ,1 ,0")
    datasets = [read(tmp_path / str(node), rows, missing="mean") for node, rows in enumerate(tables)]
    inputs = agreed_inputs(
        datasets, missing="mean", local=True, min_rows=2
    )  # so the single value of the last node stays there
    assert (inputs.columns[0].fill, *inputs.shift, *inputs.divide) == pytest.approx((6, 6, 4.5), abs=0.5)
    assert agreed_inputs(datasets[:2], missing="mean", scale="none").columns[0].fill == pytest.approx(6, abs=0.5)
    with pytest.raises(ConfigError, match="column a has no mean"):
        agreed_inputs(datasets[2:], missing="mean", local=True, min_rows=2)


def test_a_given_number_fills_gaps_and_counts_for_the_scale(tmp_path: Path) -> None:
    dataset = read(tmp_path, "a,b,y" + " 3,yes,0 ,no,1 6,,1" * 100, missing=0)
    inputs = agreed_inputs([dataset], missing=0)
    assert inputs.shift == pytest.approx((3, 1 / 3), abs=0.02) and column_kinds(inputs) == ("number", "boolean")
    assert encode_raw_rows(inputs.columns, dataset.columns, dataset.train_x[:3]).tolist() == [[3, 1], [0, 0], [6, 0]]


def test_words_and_times_are_not_scaled(tmp_path: Path) -> None:
    dataset = read(tmp_path, "a,b,c,y" + " 21600,7,10,0 0,8,30,1" * 10, kinds={"a": "time", "b": "word"})
    inputs = agreed_inputs([dataset], scale={"shift": [9, 9, 20], "divide": [10]})
    assert (inputs.shift, inputs.divide) == ((0,) * 6 + (20,), (1,) * 6 + (10,)) and inputs.columns[1].words == (
        "7",
        "8",
    )


@pytest.mark.parametrize(
    ("rows", "data", "message"),
    [
        ("a,y 1,0 NA,1", {}, "line 3, column a: the value is missing; .* set data.missing to drop, mean or a number"),
        ("a,y red,0 ,1", {}, "line 3, column a: the value is missing"),
        ("a,y 2024-01-01,0 ,1", {"missing": "mean"}, "line 3, column a: .*nothing can stand in for a time"),
        ("a,y 1,0 2,", {"missing": "mean"}, "line 3: the label is empty"),
        ("a,b,y ,1,0 2,2,1 1e39,3,1", {"missing": "drop"}, "line 4, column a: 1e.39 is beyond"),
        ("a,y ,0 inf,1", {"missing": 0}, "line 3, column a: inf is not a finite number"),
        ("a,b,y ,1,0 2,,1", {"missing": "drop"}, "every row lacks a value"),
        ("a,y 1,0 2,1", {"kinds": {"b": "word"}}, "no feature b, which data.kinds names"),
    ],
)
def test_an_unusable_value_is_refused_with_its_line_and_column(
    tmp_path: Path, rows: str, data: dict[str, Any], message: str
) -> None:
    with pytest.raises(DataError, match=message):
        read(tmp_path, rows, **data)


@pytest.mark.parametrize(
    ("vocabularies", "message"),
    [
        ([[], []], "column w holds words, but none of them stands in 10 training rows"),
        (
            [[f"{node}-{word}" for word in range(501)] for node in "ab"],
            "1002 words, and a job takes at most 1000; .* such as w",
        ),
        ([["x" * 129]], "a word of 129 characters"),
        ([[f"{word:0100}" for word in range(321)]], "32100 bytes"),
    ],
)
def test_a_vocabulary_is_neither_empty_nor_unbounded(vocabularies: list[list[str]], message: str) -> None:
    with pytest.raises(ConfigError, match=message):
        merge_vocabularies(["w"], ["word"], [(tuple(words),) for words in vocabularies])


def test_a_summary_whose_columns_contradict_its_features_is_refused() -> None:
    with pytest.raises(ConfigError, match="describe their columns in different ways"):
        derive_model_inputs(Data(scale="none"), [ExampleSummary((2,), ("a", "b"), columns=(NodeColumn("word"),))])


@pytest.mark.parametrize(
    ("section", "keys", "message"),
    [
        ("data", {"scale": "per_node", "missing": 0}, "data.scale: per_node"),
        ("data", {"views": {"one": "none"}}, "data.views"),
        ("data", {"public": {"rows": 5}}, "data.public"),
        ("model", {"weights": "base"}, "model.weights"),
        ("model", {"import": "ours:Net"}, "a module of your own"),
        ("method", {"name": "split"}, "method split"),
    ],
)
def test_keys_that_are_incompatible_with_encoded_columns_are_named(
    tmp_path: Path, section: str, keys: dict[str, Any], message: str
) -> None:
    job = msgspec.convert(LOCAL_JOB | {section: LOCAL_JOB[section] | keys}, JobFile)
    dataset = full_dataset(job, load_dataset, {"rooms": str(write_rooms(tmp_path / "rooms.csv"))}, {}, job.data)
    (problem,) = column_problems(job, dataset, describe_examples(dataset, job.data))
    assert problem.startswith(f"{message} does not work with column at of data set rooms, which holds times")


COLUMNS = (
    InputColumn("t", "time"),
    InputColumn("b", "boolean"),
    InputColumn("w", "word", ("7", "x")),
    InputColumn("n", fill=2.0),
)
GIVEN = {"t": [21600, 21600], "b": [1, 0], "w": ["7", "other"], "n": [1, 2]}


@pytest.mark.parametrize(
    "given",
    [
        {},
        {"t": ["1970-01-01T06:00:00Z", datetime(1970, 1, 1, 7, tzinfo=timezone(timedelta(hours=1)))]},
        {"t": np.array(["1970-01-01T06:00"] * 2, "datetime64[ns]")},
        {"b": [True, "No"], "w": [" 7", None], "n": ["1", None]},
        {"b": np.array([True, False]), "w": np.array([7, np.nan]), "n": np.array([1, np.nan]), "further": []},
    ],
)
def test_encode_dataframe_accepts_python_and_numpy_types(given: dict[str, Any]) -> None:
    when = [1, 0, np.sin(np.pi / 14), np.cos(np.pi / 14)]
    np.testing.assert_allclose(
        encode_dataframe(COLUMNS, GIVEN | given), [[*when, 1, 1, 0, 1], [*when, 0, 0, 0, 2]], atol=1e-12
    )


@pytest.mark.parametrize(
    ("given", "message"),
    [
        ({"t": [0, None]}, "column t, row 1: the value is missing"),
        ({"t": ["03/04/2024", 0]}, "column t, row 0: '03/04/2024' cannot be read as a time"),
        ({"t": ["20240304", 0]}, "column t, row 0: '20240304' cannot be read as a time"),
        ({"w": ["x", True]}, "column 'w', value 2: expected a string"),
        ({"b": [1, 2]}, "column b, row 1: '2' cannot be read as a boolean"),
        ({"n": [1, float("inf")]}, "column n, row 1: the value is infinite"),
        ({"n": [1]}, "the same number of rows"),
    ],
)
def test_encode_dataframe_names_the_column_and_row_of_a_bad_value(given: dict[str, Any], message: str) -> None:
    with pytest.raises(ValueError, match=message):
        encode_dataframe(COLUMNS, GIVEN | given)


def test_encode_dataframe_normalises_words_like_the_table_reader(tmp_path: Path) -> None:
    composed, apart = "K\u00fcche", "Ku\u0308che"
    columns = agreed_inputs([read(tmp_path, "w,y" + f" {apart},0 x,1" * 10)]).columns or ()
    assert encode_dataframe(columns, {"w": [composed, apart, apart.encode(), "x"]}).tolist() == [[1, 0]] * 3 + [[0, 1]]
    assert encode_dataframe(columns, {"w": np.array([b"x"])}).tolist() == [[0, 1]]


def test_all_nodes_need_the_same_column_types_including_late_joiners(tmp_path: Path) -> None:
    tables = {"pi-1": "a,y" + " x,0 z,1" * 10, "pi-2": "a,y 1,0 2,1", "pi-3": "a,y other,0 words,1"}
    datasets = {node: read(tmp_path / node, rows) for node, rows in tables.items()}
    summaries = {node: describe_examples(dataset, Data()) for node, dataset in datasets.items()}
    assert "column a is not of one kind on all nodes: pi-1, pi-3 have words; pi-2 has numbers" in _shape_mismatch(
        "rooms", summaries
    )
    inputs = agreed_inputs([datasets["pi-1"]])
    assert _late_examples_problem(summaries["pi-2"], inputs).startswith(
        "its column a holds numbers, but that of the job holds words"
    )
    assert not _late_examples_problem(summaries["pi-3"], inputs)
