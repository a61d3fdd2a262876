"""The daemon's calls of functions in a real child process."""

from queue import SimpleQueue

import pytest
from msgspec.structs import replace

from fog_agent.daemon.node.revocation_check import check_in_background
from fog_agent.daemon.node.unsealing import unseal_in_background
from fog_agent.daemon.recording.signed_orders import OrderCheck
from fog_agent.daemon.revoked_operators import RevocationsChecked
from fog_common.errors import Refused
from fog_common.identity.keyring import Keyring
from fog_common.identity.revoked_operators import sign_revoked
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


def test_a_list_of_revoked_operators_is_genuine_forged_or_unknown(tmp_path):
    identities, events = Identities(tmp_path / "keys", "main"), SimpleQueue()
    node = identities.issue("pi-1", "node")
    revoked = sign_revoked(Keyring.read(identities.issue("coordinator", "coordinator")), {"bob": "ada"})
    for identity, given, expected in (
        (node, revoked, True),
        (node, replace(revoked, revoked_by={}), False),
        (replace(node, key="missing"), revoked, None),
    ):
        check_in_background(identity, given, events.put)
        assert events.get(timeout=60) == RevocationsChecked(expected)


def test_unsealing_gives_a_reason_only_if_it_fails(tmp_path):
    node, events = Identities(tmp_path / "keys", "main").issue("pi-1", "node"), SimpleQueue()
    unseal_in_background(node, tmp_path, "0" * 64, events.put)
    assert events.get(timeout=60).reason is None
    unseal_in_background(replace(node, key="missing"), tmp_path, "0" * 64, events.put)
    assert "missing" in events.get(timeout=60).reason
