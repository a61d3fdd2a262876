"""`fogctl predict` with a model over several sources: one file that all see, or a file for each."""

from __future__ import annotations

from pathlib import Path

import numpy as np
import pytest
import torch

import fog_learning
from fog_common.wire.api.jobs import SourceInputs
from fog_common.wire.data.inputs import Inputs
from support.cli import data_of, error_of, run
from support.source_results import write_result

INPUTS = Inputs((3,), (0.0,), (1.0,), features=("a", "b", "c"), classes=("no", "yes"))
SOURCES = {"left": SourceInputs(channels=(2, 0)), "right": SourceInputs(channels=(1,))}
ROWS = np.random.RandomState(2).normal(0, 2, (20, 3))


@pytest.fixture
def result(tmp_path: Path) -> Path:
    file, _ = write_result(tmp_path, INPUTS, SOURCES)
    lines = [f"{a},{b},{c},{'yes' if a > 0 else 'no'}" for a, b, c in ROWS.tolist()]
    (tmp_path / "all.csv").write_text("\n".join(["a,b,c,label", *lines]))
    (tmp_path / "left.csv").write_text("\n".join(["c,a", *(f"{c},{a}" for a, _, c in ROWS.tolist())]))
    np.savez(tmp_path / "right.npz", x=ROWS[:, [1]])
    return file


def predicted_scores(capsys: pytest.CaptureFixture[str], *words: str | Path) -> list[float]:
    """Each row's score of `yes`."""
    code, printed, _ = run(capsys, "predict", *map(str, words), "--json")
    assert code == 0, printed
    return [answer["scores"]["yes"] for answer in data_of(printed)["answers"]]


def refused(capsys: pytest.CaptureFixture[str], *words: str | Path) -> str:
    code, printed, _ = run(capsys, "predict", *map(str, words), "--json")
    assert code == 2, printed
    return str(error_of(printed)["message"])


def test_sources_are_read_from_one_shared_file_or_one_file_each(
    result: Path, tmp_path: Path, capsys: pytest.CaptureFixture[str]
):
    model, rows = fog_learning.load(result), torch.from_numpy(ROWS)
    left, right = f"left={tmp_path / 'left.csv'}", f"right={tmp_path / 'right.npz'}"
    expected = model(rows).softmax(1)[:, 1].tolist()
    assert predicted_scores(capsys, result, tmp_path / "all.csv") == pytest.approx(expected)
    assert predicted_scores(capsys, result, right, left) == pytest.approx(expected)
    assert predicted_scores(capsys, result, left) == pytest.approx(
        model({"left": rows[:, [2, 0]]}).softmax(1)[:, 1].tolist()
    )
    assert predicted_scores(capsys, result, left) != pytest.approx(expected)


def test_nan_in_the_file_of_a_source_is_not_taken_for_an_absent_example(
    result: Path, tmp_path: Path, capsys: pytest.CaptureFixture[str]
):
    np.save(file := tmp_path / "right.npy", np.vstack([[np.nan], ROWS[1:, [1]]]))
    assert f"{file} has NaN" in refused(capsys, result, f"left={tmp_path / 'left.csv'}", f"right={file}")


def test_labels_of_any_file_give_the_accuracy(result: Path, tmp_path: Path, capsys: pytest.CaptureFixture[str]):
    code, printed, _ = run(
        capsys, "predict", str(result), f"right={tmp_path / 'right.npz'}", f"left={tmp_path / 'all.csv'}", "--json"
    )
    from_one_file = run(capsys, "predict", str(result), str(tmp_path / "all.csv"), "--json")[1]
    assert code == 0 and data_of(printed)["accuracy"] == data_of(from_one_file)["accuracy"] is not None


@pytest.mark.thorough
def test_files_that_do_not_fit_are_refused_in_a_sentence(
    result: Path, tmp_path: Path, capsys: pytest.CaptureFixture[str]
):
    left, right = f"left={tmp_path / 'left.csv'}", f"right={tmp_path / 'right.npz'}"
    for words in ([f"up={tmp_path / 'left.csv'}"], [left, left], [left, tmp_path / "right.npz"], ["left="]):
        assert "expected one file for each source, as NAME=FILE; the model has the sources left, right" in refused(
            capsys, result, *words
        )
    np.savez(tmp_path / "right.npz", x=ROWS[:9, [1]])
    assert "right.npz has 9 rows" in refused(capsys, result, left, right)
    np.savez(tmp_path / "right.npz", x=ROWS)
    assert "has samples of shape (3,), but right takes (1,)" in refused(capsys, result, left, right)
    np.savez(tmp_path / "right.npz", x=ROWS[:, [1]], y=np.where(ROWS[::-1, 0] > 0, "yes", "no"))
    assert "another file says no; the files are about the same examples" in refused(
        capsys, result, f"left={tmp_path / 'all.csv'}", right
    )


def test_examples_are_matched_by_their_ids(result: Path, tmp_path: Path, capsys: pytest.CaptureFixture[str]):
    """In any order; features of a source that lacks an example count as 0."""
    model, rows = fog_learning.load(result), torch.from_numpy(ROWS)
    names = [f"p{row}" for row in range(20)]
    left = "\n".join(
        [
            "id,c,a,label",
            *(f"{names[row]},{ROWS[row][2]},{ROWS[row][0]},{'yes' if ROWS[row][0] > 0 else 'no'}" for row in range(12)),
        ]
    )
    (tmp_path / "left.csv").write_text(left)
    order = [*range(19, 3, -1)]
    np.savez(tmp_path / "right.npz", x=ROWS[order][:, [1]], id=np.array(names)[order])
    code, printed, _ = run(
        capsys, "predict", str(result), f"left={tmp_path / 'left.csv'}", f"right={tmp_path / 'right.npz'}", "--json"
    )
    assert code == 0, printed
    found = {answer["row"]: answer["scores"]["yes"] for answer in data_of(printed)["answers"]}
    both, one, other = (
        model(seen).softmax(1)[:, 1] for seen in (rows, {"left": rows[:, [2, 0]]}, {"right": rows[:, [1]]})
    )
    expected = [*one[:4].tolist(), *both[4:12].tolist(), *other[12:].tolist()]
    assert [found[name] for name in names] == pytest.approx(expected) and len(found) == 20
    right = [(score > 0.5) == (ROWS[row][0] > 0) for row, score in enumerate(expected[:12])]
    assert data_of(printed)["accuracy"] == pytest.approx(sum(right) / 12)
