"""`data.columns: as_written`: a table as jobs of format version 1 read it."""

from __future__ import annotations

import pytest

from fog_common.errors import ConfigError
from fog_learning.data import LoadOptions
from fog_learning.data.loading import load_dataset
from fog_learning.validation.job_reader import job_from


def test_as_written_makes_every_column_but_the_label_a_feature_in_file_order(tmp_path):
    (tmp_path / "t.csv").write_text(",y,x,id,Label\n" + "".join(f"1,2,3,4,{'ab'[row % 2]}\n" for row in range(10)))
    dataset = load_dataset("t", {"t": str(tmp_path)}, {}, LoadOptions(use_all_columns=True))
    assert (dataset.features, dataset.class_names) == (("column 1", "y", "x", "id"), ("a", "b"))
    assert dataset.train_x[0].tolist() == [1, 2, 3, 4]


def test_data_ignore_is_refused_together_with_as_written():
    data = {"name": "t", "columns": "as_written", "ignore": ["id"]}
    with pytest.raises(ConfigError, match=r"data\.ignore: data\.columns: as_written makes every column"):
        job_from({"name": "t", "method": {"name": "fedavg"}, "model": {"name": "mlp"}, "data": data})
