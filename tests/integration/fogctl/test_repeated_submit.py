"""A submit that is repeated with its token finds the first job, whatever the nodes fill in by then."""

import pytest

from fog_common.errors import ConfigError
from foglearn import job_completion, submission
from foglearn.jobfile import checked_spec
from support.loops import LoopWorld
from support.operated import spec
from support.terminal import Terminal


def test_a_token_finds_its_job_although_the_nodes_now_fill_in_other_values(monkeypatch):
    client = Terminal(monkeypatch, 200, LoopWorld(monkeypatch)).client
    filled_in = {"where": "federated"}
    monkeypatch.setattr(job_completion, "complete_job", lambda client, job, *_: {"evaluation": filled_in} | job)
    stated = {key: value for key, value in checked_spec(spec("pump")).items() if key != "evaluation"}

    first = submission.submit(client, stated, "once")
    filled_in["where"] = "central"
    again = submission.submit(client, stated, "once")
    assert (again.job, again.repeated) == (first.job, True)

    for change in ({"seed": 99}, {"evaluation": {"where": "central"}}):
        with pytest.raises(ConfigError, match=r"token: it was used for another job \(pump\)"):
            submission.submit(client, stated | change, "once")
