"""The JSON of the demo and the columns of a picture."""

from __future__ import annotations

from fog_common.wire.api.json_form import TAKEN
from fogctl.commands.demo import summary
from fogctl.show.plot import columns
from support.statuses import FIGURES, status_of


def test_the_keys_beside_headline_numbers_are_names_that_no_headline_number_has() -> None:
    status = status_of("finished", 3)
    data = summary(status, "mosquitto", 4)
    for keys in (data, data["history"][0], columns(status)):
        assert keys.keys() - {figure.name for figure in FIGURES} <= TAKEN
