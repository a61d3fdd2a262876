"""Token ids, which must not depend on the release of tokenizers. `make test-newest` and `make test-floors` also run
this file.
"""

from __future__ import annotations

import json

import pytest

from fog_learning.data.errors import DataError
from fog_learning.data.tokens import TextTokenizer

VOCABULARY = ["[PAD]", "[UNK]", "[CLS]", "[SEP]", "pump", "leak", "##s", ","]
BERT = {
    "version": "1.0",
    "truncation": {"direction": "Left", "max_length": 3, "strategy": "LongestFirst", "stride": 0},
    "padding": {
        "strategy": {"Fixed": 9},
        "direction": "Right",
        "pad_to_multiple_of": None,
        "pad_id": 0,
        "pad_type_id": 0,
        "pad_token": "[PAD]",
    },
    "added_tokens": [],
    "normalizer": {
        "type": "BertNormalizer",
        "clean_text": True,
        "handle_chinese_chars": True,
        "strip_accents": None,
        "lowercase": True,
    },
    "pre_tokenizer": {"type": "BertPreTokenizer"},
    "post_processor": {"type": "BertProcessing", "sep": ["[SEP]", 3], "cls": ["[CLS]", 2]},
    "decoder": None,
    "model": {
        "type": "WordPiece",
        "unk_token": "[UNK]",
        "continuing_subword_prefix": "##",
        "max_input_chars_per_word": 100,
        "vocab": {token: number for number, token in enumerate(VOCABULARY)},
    },
}


def test_max_tokens_overrides_stored_padding_and_a_long_text_is_divided_with_special_tokens():
    rows, pieces = TextTokenizer(json.dumps(BERT), 6).rows(["Pümp", "pump leaks, pump leaks", "valve"])
    assert pieces == [1, 2, 1]
    assert rows.tolist() == [[2, 4, 3, -1, -1, -1], [2, 4, 5, 6, 7, 3], [2, 4, 5, 6, 3, -1], [2, 1, 3, -1, -1, -1]]


def test_no_word_of_a_very_long_text_is_lost():
    rows = TextTokenizer(json.dumps(BERT), 6)("pump " * 999 + "leaks")
    assert rows[rows > 3].tolist() == [4] * 999 + [5, 6]


@pytest.mark.parametrize("definition", ["{", json.dumps(BERT | {"normalizer": {"type": "Unknown"}})])
def test_a_malformed_tokenizer_is_refused_when_it_is_loaded(definition):
    with pytest.raises(DataError, match="tokenizer cannot be read"):
        TextTokenizer(definition, 6)


def test_a_text_that_is_not_unicode_is_refused():
    with pytest.raises(DataError, match="valid Unicode"):
        TextTokenizer(json.dumps(BERT), 6)("pump \ud800")
