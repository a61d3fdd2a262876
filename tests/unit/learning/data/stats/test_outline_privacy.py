"""What an operator learns about a table by asking for the outline of its examples with settings of their choice."""

import pytest

from fog_common.wire.data.data_stats import OutlineRequest
from fog_learning.data.stats.outline import outline_examples

WINDOWS = {"windows": {"length": 4, "step": 4}}


def write_table(path, sick_row=7, line_end="\n"):
    rows = [
        f"{row % 13},{row % 7},{int(row == sick_row)},{'rare' if row >= 196 else 'ab'[row // 100]}"
        for row in range(200)
    ]
    path.parent.mkdir(parents=True, exist_ok=True)
    path.write_bytes(line_end.join(["age,load,sick,label", *rows, ""]).encode())
    return path


def outline(path, data, loss="cross_entropy", **options):
    return outline_examples(OutlineRequest(data, loss), "ward", {"ward": str(path)}, {}, **options)


def test_a_table_has_one_checksum_whatever_columns_are_chosen(tmp_path):
    path = write_table(tmp_path / "ward.csv")
    outlines = [
        outline(path, {}),
        outline(path, {"features": ["sick"]}),
        outline(path, {"features": ["age"], "label": "sick"}),
        outline(path, {"features": ["sick"]}, "reconstruction"),
        outline(path, {"features": ["age"], "label": "load"}, "mse"),
        outline(path, {"features": ["sick"], **WINDOWS}),
    ]
    assert len({each.fingerprint for each in outlines}) == 1


@pytest.mark.parametrize("data", [{}, WINDOWS])
def test_copies_of_a_table_have_the_same_checksum_and_other_tables_another(tmp_path, data):
    original = outline(write_table(tmp_path / "ward.csv"), data).fingerprint
    write_table(tmp_path / "copy" / "unpacked" / "other-name.csv", line_end="\r\n")
    assert outline(tmp_path / "copy", data).fingerprint == original
    write_table(tmp_path / "other" / "unpacked" / "ward.csv", sick_row=8)
    assert outline(tmp_path / "other", data).fingerprint != original


@pytest.mark.parametrize("data", [{}, {"label": "label"}, WINDOWS])
def test_a_rare_class_is_not_named_and_none_is_if_the_node_withholds_them(tmp_path, data):
    path = write_table(tmp_path / "ward.csv")
    assert outline(path, data).class_names == ("a", "b")
    assert outline(path, data, withhold_classes=True).class_names == ()


@pytest.mark.parametrize(
    ("labels", "is_long", "expected"),
    [
        (("a", "b", "secret"), False, (3, ("a", "b"))),
        (("a", "b", "secret"), True, (3, ("a", "b"))),
        (("0", "1", "7"), False, (None, ())),
        (("0", "1", "1"), False, (2, ())),
        (("0", "1", "1"), True, (2, ())),
        (("no", "yes", "yes"), False, (2, ("no", "yes"))),
    ],
)
def test_resampling_does_not_make_one_row_count_as_many(tmp_path, labels, is_long, expected):
    rows = [(10 * row, row % 7 + 0.5, labels[2 if row == 50 else row // 100]) for row in range(200)]
    if is_long:
        lines = ["time,sensor,value", *(f"{time},load,{load}\n{time},state,{state}" for time, load, state in rows)]
    else:
        lines = ["time,load,state", *(",".join(map(str, row)) for row in rows)]
    path = tmp_path / "ward.csv"
    path.write_text("\n".join(lines))
    found = outline(path, {"label": "state", "windows": {"length": 2, "step": 1, "time": "time", "period": 0.5}})
    assert (found.classes, found.class_names) == expected
