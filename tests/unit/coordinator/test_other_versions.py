"""Agents whose version does not work with the coordinator's are refused by name."""

from __future__ import annotations

import pytest

from fog_common.compat.version import VERSION
from fog_common.wire.control.messages import Announce, Profile, Request
from fog_common.wire.versions import MIN_PEER_VERSION, is_before
from fog_coordinator.core import Core
from fog_coordinator.messaging import request_dispatch
from fog_coordinator.state.effects import SendReply, SendToNode
from support.releases import last_release

JOB = {"name": "toy", "method": {"name": "fedavg"}, "model": {"name": "mlp"}, "nodes": {"select": {"names": ["pi-1"]}}}


def send_request(core: Core, command: str, **arguments: object) -> str:
    request_dispatch.handle_request(core, 1.0, "ada", "s", Request(command, command, arguments))
    effects = core.take_effects()
    assert not any(effect.message.jobs for effect in effects if isinstance(effect, SendToNode))
    return str(next(effect.reply for effect in effects if isinstance(effect, SendReply)))


@pytest.mark.parametrize(
    ("version", "oldest_peer", "text"),
    [
        (
            "0.0.9\x1b[31m",
            "",
            (
                f"has foglearn 0.0.9 and the coordinator has {VERSION}, "
                f"which needs agents of {MIN_PEER_VERSION} or later: upgrade the node"
            ),
        ),
        (
            "10.1.0",
            "10.0.0",
            (
                f"has foglearn 10.1.0 and the coordinator has {VERSION}, but the agent needs 10.0.0 or later: "
                "upgrade the coordinator"
            ),
        ),
    ],
)
def test_node_and_job_status_name_both_versions_until_the_node_is_compatible(version: str, oldest_peer: str, text: str):
    core = Core("c1")
    core.on_announce(0.0, Announce("cloud-1", "n", Profile("cloud", "cloud", torch=True)))
    core.on_announce(
        0.0, Announce("pi-1", "n", Profile("edge", "home", torch=True, version=version, oldest_peer=oldest_peer))
    )
    send_request(core, "job.submit", spec=JOB)
    for reply in (
        send_request(core, "node.list"),
        send_request(core, "node.show", node="pi-1"),
        send_request(core, "job.status", job="toy"),
    ):
        assert text in reply and "pi-1" in reply and "node set" not in reply
    core.on_announce(1.0, Announce("pi-1", "m", Profile("edge", "home", version="10.1.0", oldest_peer=VERSION)))
    assert not core.node_table.get("pi-1").exclusion_reason


def test_versions_compare_by_their_numbers():
    assert is_before("0.9.0", "0.10.0") and not is_before("0.2.0rc1", "0.2.0") and not is_before("", "0.2.0")
    assert is_before("0.4.0.dev0+g11be9a0f", "0.4.0.dev1") and not is_before("0.4.0", "0.4.0.dev1")
    assert not is_before("0.3.0.dev0", "0.3.0")


def test_this_version_follows_the_last_one_in_the_changelog():
    assert is_before(last_release().version, VERSION)
