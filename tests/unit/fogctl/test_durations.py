"""Every option that takes a length of time reads it the same way."""

import pytest

from fog_common.errors import ConfigError
from fogctl.durations import parse_duration_s


@pytest.mark.parametrize(
    ("text", "seconds"), [("90s", 90), ("10m", 600), ("10min", 600), ("1.5 h", 5400), ("2d", 172_800)]
)
def test_a_time_is_a_number_and_a_unit(text: str, seconds: float) -> None:
    assert parse_duration_s(text) == seconds


@pytest.mark.parametrize("text", ["90", "", "0s", "-1h", "1e3s", "nans", "2 weeks", "31d", "9" * 400 + "s"])
def test_anything_else_is_refused_with_the_option_and_its_range(text: str) -> None:
    with pytest.raises(ConfigError, match=r"--expires: expected a time .* with its unit and from 1s to 30d"):
        parse_duration_s(text, "--expires", max_s=30 * 86_400)
