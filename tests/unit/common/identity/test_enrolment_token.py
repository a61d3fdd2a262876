"""The enrolment token with which a node joins a fleet."""

from __future__ import annotations

import re
import string

import pytest
from hypothesis import given
from hypothesis import strategies as st

from fog_common.errors import ConfigError
from fog_common.identity.enrolment_token import EnrolmentToken, parse_enrolment_token

TOKEN = EnrolmentToken(
    "pi-1", "main", "192.168.1.10", 8883, 8884, bytes(range(33)), bytes(range(100, 116)), 1_800_000_000, 1_800_003_600
)
TOKEN_TEXT = TOKEN.text


def test_a_token_is_short_shell_safe_and_survives_line_breaks():
    assert len(TOKEN_TEXT) < 140 and re.fullmatch(r"fog1\.pi-1\.[\w-]+", TOKEN_TEXT)
    assert parse_enrolment_token(f" {TOKEN_TEXT[:70]}\n{TOKEN_TEXT[70:]}\n") == TOKEN


@given(
    st.integers(0, len(TOKEN_TEXT) - 1),
    st.sampled_from(["", "ä", "aa", *string.ascii_letters, *string.digits, *".-_=+/'"]),
    st.booleans(),
)
def test_every_typo_is_detected_and_the_error_does_not_quote_the_token(at: int, typed: str, cut: bool):
    damaged = TOKEN_TEXT[:at] if cut else TOKEN_TEXT[:at] + typed + TOKEN_TEXT[at + 1 :]
    if damaged != TOKEN_TEXT:
        with pytest.raises(ConfigError, match=r"damaged|not a line") as error:
            parse_enrolment_token(damaged)
        assert TOKEN_TEXT[-60:-50] not in str(error.value)


def test_the_repr_of_a_token_contains_no_secret():
    assert repr(TOKEN) == "EnrolmentToken(pi-1)" and repr(TOKEN.key) == "OneTimeKey()"
