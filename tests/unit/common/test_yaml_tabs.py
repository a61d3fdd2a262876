"""Tabs are accepted wherever YAML allows them."""

import pytest

from fog_common.config import compose
from fog_common.errors import ConfigError
from fog_common.system.yaml_tabs import load_yaml


@pytest.mark.parametrize(
    ("text", "expected"),
    [
        ("a: 1\t# comment\n", 1),
        ("a: 1 \t \t# comment\r\nb: 2\t\r\n", 1),
        ("a:\t1\t\n", 1),
        ("a\t: 1", 1),
        ("a: 'x'\t# comment", "x"),
        ("a:\t# comment\n  b: 1\n\t# comment: with a colon\n\t\n  c: 2\n", {"b": 1, "c": 2}),
        ("\t# comment\n---\t# comment\na: 1\n\t", 1),
        ("a:\n-\t1\n-\t[2,\t3\t]\t# comment\n", [1, [2, 3]]),
        ('{\n\t"a": {\n\t\t"b":\t1\n\t}\n}\n', {"b": 1}),
        ("a:\n  \t[1]\n", [1]),
        ("a: one\n \ttwo\n", "one two"),
        ("a: x\ty\t# comment", "x\ty"),
        ('a: "x\t# y\\\t"', "x\t# y\t"),
        ("a: 'x\t# y\t'", "x\t# y\t"),
        ("a: |\t# comment\n  x\t# y\t\n  \t# z\n  \t\n  w\nb: 1\t# comment", "x\t# y\t\n\t# z\n\t\nw\n"),
        ("a: >-\t\n  \tx\n  y\n", "\tx\ny"),
    ],
)
def test_a_tab_separates_and_text_keeps_its_tabs(text, expected):
    assert compose(text, "f.yaml").root["a"] == expected
    assert load_yaml(text)["a"] == expected


@pytest.mark.parametrize("line", ["\tb: 1", "  \tb: 1", "\t- 1", "\t1"])
def test_a_tab_does_not_indent(line):
    with pytest.raises(ConfigError, match=r"f\.yaml:3: .*indent with spaces, not tabs"):
        compose(f"\t# comment\na:\t# comment\n{line}\n", "f.yaml")
