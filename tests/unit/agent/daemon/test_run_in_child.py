"""The daemon's calls of functions in a real child process."""

import pytest

from fog_agent.daemon.recording.signed_orders import OrderCheck
from fog_common.errors import Refused
from fog_common.identity.keyring import Keyring
from fog_common.wire.data.recordings import RecordingOrder, RecordingQuery
from fog_coordinator.telemetry.recording_relay import signed_query
from foglearn.fleet.identities import Identities

QUERY = RecordingQuery("ada", RecordingOrder("first", "start", "day", "pump", duration_s=60.0))


def test_a_childs_yes_its_no_and_its_failure_are_told_apart(tmp_path):
    identities = Identities(tmp_path / "keys", "main")
    node = identities.issue("pi-1", "node")
    coordinator = Keyring.read(identities.issue("coordinator", "coordinator"))
    check = OrderCheck("pi-1", node)

    def obey(keys):
        return check.challenge(signed_query(QUERY, "pi-1", check.challenge(QUERY, 0.0), keys), 0.0)

    assert obey(coordinator) is None
    with pytest.raises(Refused, match="is not signed by"):
        obey(Keyring.read(node))
    (tmp_path / node.key).unlink()
    with pytest.raises(Refused, match="cannot be checked: exit code 1;"):
        obey(coordinator)
