"""The generated tables of keys follow a struct's types, defaults and docstrings."""

from __future__ import annotations

from typing import Annotated

import pytest
from msgspec import Meta, Struct
from tools.reference import configuration
from tools.reference.keys import Key, key_table, walk_keys


class Inner(Struct, frozen=True):
    """A section."""

    rate: Annotated[float, Meta(gt=0)] = 0.5
    """Either `a|b` or <c>,
    on two lines."""


class Outer(Struct):
    name: str
    """The name."""
    inner: Inner = Inner(rate=2.0)
    many: list[Inner] = []
    """A list."""
    filled: int = 0
    """Do not set this yourself."""


class Bare(Struct):
    size: int = 1


def test_keys_are_listed_with_the_defaults_that_apply() -> None:
    assert [(key.path, key.default) for key in walk_keys(Outer)] == [
        ("name", "required"),
        ("inner", ""),
        ("inner.rate", "`2.0`"),
        ("many", "`[]`"),
        ("many[].rate", "`0.5`"),
    ]
    assert list(walk_keys(Outer))[1] == Key("inner", "a section", "", "A section.")


def test_a_description_stays_text_in_its_cell() -> None:
    assert (
        key_table(walk_keys(Inner)).splitlines()[-1]
        == "| `rate` | `0.5` | Either `a`\\|`b` or &lt;c>, on two lines. *Type: a number > 0.* |"
    )


def test_a_key_without_a_description_is_named() -> None:
    with pytest.raises(ValueError, match=r"Bare\.size needs a docstring"):
        list(walk_keys(Bare))


def test_a_key_that_refuses_null_does_not_offer_it() -> None:
    rows = "\n".join(configuration.page()).splitlines()
    for path in ("identity", "policy.operators", "policy.day.bytes", "nodes.NAME.rights", "operators"):
        assert {"null" in row for row in rows if row.startswith(f"| `{path}` ")} == {False}
    assert any(row.startswith("| `sources.NAME.region` | `null`") for row in rows)
