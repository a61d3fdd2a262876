"""`fogctl predict` with a custom module, which torch runs."""

from __future__ import annotations

import json

import numpy as np
import pytest
from torch import nn

from fog_common.wire.api.jobs import ModelCard
from fog_common.wire.data.inputs import InputColumn, Inputs
from support.exported import with_card
from support.predicting import predict


def next_token(input_shape, classes):
    """Gives (batch, tokens, classes), with the classes on the last axis as a language model has them."""

    class Tokens(nn.Embedding):
        def forward(self, tokens):
            return super().forward(tokens.long())

    return Tokens(classes, classes)


def linear(input_shape, classes):
    return nn.Linear(input_shape[0], classes, bias=False)


def write_result(folder, factory, inputs, weight):
    card = ModelCard(job="j", model={"import": f"{__name__}:{factory}"}, outputs=len(weight), inputs=inputs)
    (file := folder / "j.safetensors").write_bytes(with_card({"weight": weight.astype(np.float32)}, card))
    return file


@pytest.mark.parametrize("tokens", [[0, 1, 2], [2, 2, 0, 1, 0]])
def test_each_token_gets_its_class(tmp_path, capsys, tokens):
    inputs = Inputs((len(tokens),), (0.0,), (1.0,), label_shape=(len(tokens),))
    result = write_result(tmp_path, "next_token", inputs, np.roll(np.eye(3), 1, axis=1))
    following = [(token + 1) % 3 for token in tokens]
    np.savez(file := tmp_path / "rows.npz", x=[tokens], y=[following])
    found = predict(capsys, result, file, "--allow-model", __name__)
    assert (found["answers"][0]["answer"], found["label_accuracy"]) == (following, 1.0)


def test_the_words_of_a_request_are_restored_and_reviewed(tmp_path, capsys):
    columns = (InputColumn("site", "word", ("north", "007")),)
    inputs = Inputs((2,), (0.0,), (1.0,), features=("site",), classes=("a", "b"), columns=columns)
    words = {"name": "words", "datatype": "BYTES", "shape": [2, 1], "data": ["7", "east"]}
    (file := tmp_path / "request.json").write_text(json.dumps({"inputs": [words]}))
    found = predict(capsys, write_result(tmp_path, "linear", inputs, np.eye(2)), file, "--allow-model", __name__)
    assert found["answers"][0]["answer"] == "b"
    (note,) = found["notes"]
    assert "column 'site', row 2: the model does not know this word" in note
