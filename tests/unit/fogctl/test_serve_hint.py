"""The hint after training names the source that was recorded."""

from __future__ import annotations

from types import SimpleNamespace as Fake

import pytest

from fogctl.serve_hint import source_option


@pytest.mark.parametrize(
    ("name", "sources", "option"),
    [("day", ["pump"], " --source pump"), ("day", [], " --source SOURCE"), ("digits", [], "")],
)
def test_a_model_of_a_recording_is_served_from_its_source(name, sources, option):
    report = Fake(pending=(), nodes=[Fake(datasets=[Fake(source=source) for source in sources])])
    assert source_option(Fake(ask=lambda _: report), Fake(spec={"data": {"name": name}})) == option
