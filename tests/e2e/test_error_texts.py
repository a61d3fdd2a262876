"""Who sees the content of a table cell that fails to parse, on a live sealed fleet with a tap at the broker."""

import pytest

from e2e.conftest import Fleet
from fog_agent.app import main
from fog_common.errors import Refused
from fog_common.wire.api.requests import ReadJob, ReadNode, ReadWorkerLog, SubmitJob
from fog_common.wire.api.states import ENDED_STATES
from foglearn.fleet.broker import find_mosquitto
from foglearn.job_polling import poll
from support.broker import require_program
from support.taps import record_traffic

JOB = {
    "method": {"name": "fedavg"},
    "model": {"name": "mlp", "hidden": [], "input_shape": [2], "classes": 2},
    "data": {"name": "ward", "local": True, "scale": "none"},
    "evaluation": {"where": "none"},
}
DP = {"privacy": {"dp": {"epsilon": 1}}}
FULL_ERROR = "line 19, column b: 'canary' is not a number"


def test_a_cell_quoted_in_an_error_reaches_the_operator_only_sealed_and_without_dp(tmp_path, capsys):
    require_program("mosquitto", find_mosquitto())
    (tmp_path / "ward.csv").write_text(
        "a,b,label\n" + "".join(f"{n},{'canary' if n == 17 else n},{n % 2}\n" for n in range(40))
    )
    options = {
        "sealed": True,
        "start_agents": False,
        "agent_options": {"datasets": {"ward": str(tmp_path / "ward.csv")}},
    }
    with (
        Fleet(tmp_path / "fleet", 2, broker="mosquitto", **options) as fleet,
        fleet.client(60.0) as client,
        record_traffic(fleet.broker_config) as traffic,
    ):
        fleet.start_agent("agent-1", policy={"privacy_budgets": {"ward": {"epsilon": 4}}})
        fleet.start_agent("agent-2")
        fleet.wait_for_nodes(client, 2)
        announced = poll(client, ReadNode("agent-2"), lambda node: bool(node.profile.contents))

        def failure(name, node, **sections):
            spec = (
                JOB | {"name": name, "nodes": {"select": {"names": [node]}}, "placement": {"names": [node]}} | sections
            )
            return poll(
                client, ReadJob(client.ask(SubmitJob(spec)).job), lambda status: status.state in ENDED_STATES
            ).line

        def log(job, node):
            return poll(client, ReadWorkerLog(job, node), lambda log: bool(log.lines))

        private = failure("budget", "agent-1", **DP)
        assert "data set ward: in column b, a value is not a number" in private
        assert "run `fog-agent check` on the node" in private
        assert "line" not in private
        assert FULL_ERROR in failure("sealed", "agent-2")
        assert "canary" not in failure("dp", "agent-2", **DP)
        assert log("sealed", "agent-2").lines
        for job, node in (("budget", "agent-1"), ("dp", "agent-2")):
            with pytest.raises(Refused, match="may quote private rows"):
                log(job, node)
        main(["check", "--config", str(fleet.folder / "agent-1.yaml")])
        assert any("job budget" in line and FULL_ERROR in line for line in capsys.readouterr().out.splitlines())
    assert "line 19, column b: '…' is not a number" in announced.profile.contents[0].problem
    assert any(b"is not a number" in message.payload for message in traffic)
    assert [message.topic for message in traffic if b"canary" in message.payload] == []
