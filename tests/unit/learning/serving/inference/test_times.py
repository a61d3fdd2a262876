"""Timestamps in a request, against Python's datetime."""

import random
from datetime import UTC, datetime, timedelta, timezone

import pytest

from fog_common.wire.serving.deployment import ServedColumn
from fog_learning.data.requests.served_columns import convert_cells

SEEN = ServedColumn("seen", "time")


def test_iso_times_and_datetimes_give_their_seconds():
    rng = random.Random(1)
    for _ in range(500):
        moment = datetime.fromtimestamp(rng.uniform(-3e9, 6e9), timezone(timedelta(minutes=15 * rng.randint(-48, 56))))
        utc = moment.astimezone(UTC).replace(tzinfo=None)
        given = [
            moment,
            moment.isoformat(),
            moment.strftime("%Y%m%dT%H%M%S,%f%z"),
            utc,
            f"{utc}",
            f"{utc.isoformat()}Z",
        ]
        assert convert_cells(given, SEEN) == pytest.approx([moment.timestamp()] * len(given), rel=0, abs=1e-5)
        assert convert_cells([utc.date()], SEEN) == [moment.timestamp() // 86_400 * 86_400]


@pytest.mark.parametrize(
    "text",
    [
        "2026-02-29",
        "1900-02-29",
        "2026-13-01",
        "2026-00-01",
        "2026-03-01T24:00",
        "2026-03-01T10:60",
        "2026-03-01 noon",
        "20260301",
    ],
)
def test_an_invalid_timestamp_is_refused(text):
    with pytest.raises(ValueError, match="column 'seen', value 1: expected a time"):
        convert_cells([text], SEEN)
