"""Labels and ids that look like numbers."""

import numpy as np
import pytest

from fog_learning.data import DataError, LoadOptions
from fog_learning.data.ids import parse_ids
from fog_learning.data.labels import (
    Labels,
    class_labels_from_array,
    label_for_model,
    labels_as_targets,
    merged_labels_note,
    normalise_label,
)
from fog_learning.data.loading import load_dataset


def load_labels(tmp_path, labels):
    rows = "".join(f"{row * 7 % 11}.5,{label}\n" for row, label in enumerate(labels * 10))
    (tmp_path / "a.csv").write_text("level,label\n" + rows, encoding="utf-8")
    return load_dataset("a", {"a": str(tmp_path)}, {}, LoadOptions())


@pytest.mark.parametrize(
    "labels",
    [
        ["1_12", "11_2", "ok"],
        ["1_12", "11_2", "112"],
        ["1e3", "1E3", "10E2", "1000", "2E5"],
        ["0E1", "0E2"],
        ["1.10", "1.1", "inf", "ok"],
        ["1_0.5", "10.5"],
    ],
)
def test_codes_stay_as_written(tmp_path, labels):
    assert load_labels(tmp_path, labels).class_names == tuple(sorted(labels))


def test_codes_with_other_digits_are_not_taken_for_misspellings(tmp_path):
    assert load_labels(tmp_path, ["1_12", "11_2", "1-23", "12-3"]).notes == ()


@pytest.mark.parametrize("text", ["7", "007", "+7", "7.0", "7.", "7.000000000000000000e+00", "7e+00", "\uff17"])
def test_a_whole_number_has_one_form(text):
    assert normalise_label(text) == "7"


@pytest.mark.parametrize("labels", [["1.10", "1.1"], ["0", "inf"], ["1e3", "0.5"], ["1e-3", "1e-4"]])
def test_measurements_are_no_classes(tmp_path, labels):
    with pytest.raises(DataError, match="are measurements, not classes"):
        load_labels(tmp_path, labels)


def test_nan_can_name_a_class_but_is_missing_in_an_array():
    assert normalise_label("Nan") == "Nan"
    with pytest.raises(DataError, match="the label of row 1 is missing"):
        class_labels_from_array("y", np.array([1, np.nan]))


def test_a_code_is_no_regression_target():
    with pytest.raises(DataError, match="'1_12' is not a number"):
        labels_as_targets("y", Labels(np.array([0]), ("1_12",)))


def test_merged_labels_are_named():
    (note,) = merged_labels_note("a.csv", ["07", "7", "+5", "5", "08", "ok"])
    assert "('+5' and '5', '07' and '7')" in note
    assert merged_labels_note("a.csv", ["07", "08", "ok", "ok "]) == []


def test_a_model_of_an_earlier_release_knows_a_code_as_a_number():
    assert label_for_model("1_12", ["112", "ok"]) == "112"
    assert label_for_model("1_12", ["112", "1_12"]) == "1_12"
    assert label_for_model("1_13", ["112", "ok"]) == "1_13"


def test_ids_stay_as_written():
    texts = ["1_12", "11_2", "112", "1e3", "1000", "1.10", "1.1", "inf", "\uff17", "7"]
    assert len(set(parse_ids("a", texts).tolist())) == len(texts)
    with pytest.raises(DataError, match="id 007 appears twice, once as 7"):
        parse_ids("a", ["007", "7"])
