"""The line with which a node joins."""

from __future__ import annotations

import re
import string

import pytest
from hypothesis import given
from hypothesis import strategies as st

from fog_common.errors import ConfigError
from fog_common.identity.enrolment_token import EnrolmentToken, parse_enrolment_token

INVITATION = EnrolmentToken(
    "pi-1", "main", "192.168.1.10", 8883, 8884, bytes(range(33)), bytes(range(100, 116)), 1_800_000_000, 1_800_003_600
)
LINE = INVITATION.text


def test_a_line_is_short_safe_in_a_shell_and_survives_line_breaks():
    assert len(LINE) < 140 and re.fullmatch(r"fog1\.pi-1\.[\w-]+", LINE)
    assert parse_enrolment_token(f" {LINE[:70]}\n{LINE[70:]}\n") == INVITATION


@given(
    st.integers(0, len(LINE) - 1),
    st.sampled_from(["", "ä", "aa", *string.ascii_letters, *string.digits, *".-_=+/'"]),
    st.booleans(),
)
def test_every_typo_is_noticed_and_the_line_is_not_quoted(at: int, typed: str, cut: bool):
    damaged = LINE[:at] if cut else LINE[:at] + typed + LINE[at + 1 :]
    if damaged != LINE:
        with pytest.raises(ConfigError, match=r"damaged|not a line") as error:
            parse_enrolment_token(damaged)
        assert LINE[-60:-50] not in str(error.value)


def test_no_secret_is_in_what_a_traceback_could_print():
    assert repr(INVITATION) == "EnrolmentToken(pi-1)" and repr(INVITATION.key) == "OneTimeKey()"
