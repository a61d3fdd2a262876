"""New values in a configuration file."""

from __future__ import annotations

import pytest

from fog_common.config.editing import parse_mapping, replace_keys


@pytest.mark.parametrize(
    ("text", "kept"),
    [
        ("", ""),
        ("# mine\n# node: x\n", "# mine\n# node: x\n"),
        ("node: a\nbroker:\n  host: h\n\n  password: p\n# mine\nduty: 0.5  # half", "# mine\nduty: 0.5  # half\n"),
        ('{"node": "a", "labels": {"a": "é: b"}, "methods": ["m"], "weights": {}}', ""),
        ("duty: 0.5\nbroker: {host: h,\npassword: p}\n", ""),
    ],
)
def test_other_keys_and_comments_stay(text: str, kept: str):
    values = {"node": "007", "broker": {"host": "::1", "port": 8883, "insecure": True, "tls_key": "null"}}
    new = replace_keys(text, values)
    assert parse_mapping(new) == parse_mapping(text) | values and kept in new


def test_a_name_that_looks_like_a_number_reads_back():
    assert parse_mapping(replace_keys("", {"node": "1e3"})) == {"node": "1e3"}
