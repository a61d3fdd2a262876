"""The rows that `fogctl infer` sends to a model with columns of words."""

from __future__ import annotations

from pathlib import Path

import pytest
from msgspec.structs import replace

from fog_common.wire.data.inputs import InputColumn, Inputs
from foglearn.answers.rows import read_rows, signature_for

INPUTS = Inputs((2,), (0.0,), (1.0,), features=("region",), columns=(InputColumn("region", "word", ("EU", "NA")),))
REGIONS = replace(signature_for(INPUTS), classes=("busy", "idle"))


def test_the_model_decides_whether_a_word_is_a_mark_of_a_missing_value(tmp_path: Path) -> None:
    (file := tmp_path / "new.csv").write_text("region,label\nNA,NA\nEU,busy\n,busy\n")
    ((loaded, (words,)),) = read_rows([str(file)], REGIONS)
    assert (words.ravel().tolist(), loaded.labels) == (["NA", "EU", ""], ("", "busy", "busy"))


@pytest.mark.parametrize(
    ("name", "text"), [("new.csv", "region\nUS\nEU\n"), ("new.json", '{"region": ["US", "EU"]}')], ids=["table", "json"]
)
def test_a_model_may_have_only_words(tmp_path: Path, name: str, text: str) -> None:
    (file := tmp_path / name).write_text(text)
    assert next(read_rows([str(file)], REGIONS)).arrays[0].tolist() == [["US"], ["EU"]]
