"""Agents' own logs through the coordinator: who may ask, what is audited, and how they are sealed."""

from __future__ import annotations

import dataclasses

import pytest
from msgspec.structs import astuple, replace

from fog_common.errors import Refused
from fog_common.identity.authority import CertificateAuthority
from fog_common.identity.log_encryption import seal_log_text
from fog_common.wire.api.requests import ReadAgentLog, ReadWorkerLog
from fog_common.wire.control.logs import LogChunk, LogQuery, LogReader
from fog_common.wire.control.messages import Reply, Request
from fog_coordinator.api.logs import agent_log, worker_log
from fog_coordinator.messaging import request_dispatch
from fog_coordinator.state.effects import SendReply, SendToNode
from support.identities import keyring
from support.running_jobs import running_world
from support.stand_ins import CoordinatorWorld


def ask(world: CoordinatorWorld, user: str = "operator") -> tuple[Reply, list[LogQuery]]:
    request = Request("r", "node.logs", {"node": "pi-1", "one_time_key": "a2V5"})
    request_dispatch.handle_request(world.core, world.now, user, "s", request)
    effects = world.core.take_effects()
    (reply,) = (effect.reply for effect in effects if isinstance(effect, SendReply))
    return reply, queries_in(effects)


def queries_in(effects: list[object]) -> list[LogQuery]:
    messages = (effect.message for effect in effects if isinstance(effect, SendToNode))
    return [message for message in messages if isinstance(message, LogQuery)]


def audited(world: CoordinatorWorld) -> list[tuple[str, str, str, int]]:
    entries = world.core.audit.last_entries(100)
    return [(entry.user, *astuple(entry)[4:]) for entry in entries if entry.verb == "node.logs"]


def give_certificates(world: CoordinatorWorld, authority: CertificateAuthority):
    """Make the fleet a sealed one, and return the keys of pi-1."""
    keys = keyring(authority, "coordinator", "coordinator")
    world.core.credentials = dataclasses.replace(world.core.credentials, keys=keys)
    node_keys = keyring(authority, "pi-1")
    world.core.node_table.get("pi-1").certificate_holder = node_keys.local_holder
    return node_keys


def test_only_admins_read_an_agents_log_and_all_of_it_is_audited():
    world = running_world(operators={"operator": "submit", "ada": "admin", "bob": "admin"})
    world.core.revocations.revoke_operator("bob", "ada")
    for user in ("operator", "bob"):
        reply, queries = ask(world, user)
        assert (reply.exit_code, queries) == (4, [])
    for _ in range(3):
        _, (query,) = ask(world, "ada")
        assert (query.job, query.reader) == ("", LogReader("ada", b"", b"key"))
        world.core.relay.on_answer(world.now, LogChunk("pi-1", query.request_id, sealed_text=b"sealed"))
        assert ask(world, "ada")[0].body.chunk.sealed_text == b"sealed"
    assert audited(world) == [
        ("operator", "pi-1", "node.logs needs the role admin; operator 'operator' has submit", 1),
        ("bob", "pi-1", world.core.operators.refusal("bob", "", "read"), 1),
        ("ada", "pi-1", "done", 3),
    ]


def test_a_nodes_refusal_is_printable_and_audited():
    world = running_world()
    world.core.relay.on_answer(world.now, LogChunk("pi-1", ask(world)[1][0].request_id, refusal="no\x1b[2J"))
    assert ask(world)[0].error == "pi-1 does not show its log: no�[2J"
    assert audited(world) == [("operator", "pi-1", "pi-1 does not show its log: no�[2J", 1)]


def test_an_offline_node_is_named_and_not_asked():
    world = running_world()
    world.kill("pi-1")
    world.run(1.0)
    reply, queries = ask(world)
    assert (reply.body.absent, reply.body.offline, queries) == ("pi-1 is offline: its connection ended", True, [])


def test_a_slow_answer_is_asked_for_less_and_less_often():
    world = running_world()
    query_count = 0
    for _ in range(60):
        query_count += len(ask(world)[1])
        world.now += 1.0
    assert query_count == 5


def test_a_sealed_fleet_seals_only_for_the_key_that_has_signed():
    world = running_world()
    authority = CertificateAuthority.new("main")
    give_certificates(world, authority)
    ada, older = (keyring(authority, "ada", "operator") for _ in range(2))
    node = world.core.node_table.get("pi-1")
    request = ReadAgentLog("pi-1", b"key", ada.certificate)
    for signer, refusal in ((None, "needs `identity:`"), (older.local_holder, "that has signed the request")):
        with pytest.raises(Refused, match=refusal):
            agent_log(world.core, world.now, "ada", signer, node, request)
    agent_log(world.core, world.now, "ada", ada.local_holder, node, request)
    (query,) = queries_in(world.core.take_effects())
    assert query.reader.certificate == ada.certificate
    renewed = authority.issue("ada", "operator", ada.local_holder.public_key, 5e9)
    assert agent_log(world.core, world.now, "ada", ada.verify_certificate(renewed), node, request).absent == ""


@pytest.mark.parametrize("is_sealed", [False, True])
def test_a_workers_log_counts_only_if_it_is_sealed_for_the_coordinator(is_sealed: bool):
    world = running_world()
    node_keys = give_certificates(world, CertificateAuthority.new("main"))
    job, node = world.core.job_table["digits"].job, world.core.node_table.get("pi-1")
    arguments = (world.core, world.now, "operator", job, node, ReadWorkerLog("digits", "pi-1"))
    worker_log(*arguments)
    (query,) = queries_in(world.core.take_effects())
    chunk = LogChunk("pi-1", query.request_id, b"a line\n")
    if is_sealed:
        chunk = replace(chunk, text=b"", sealed_text=seal_log_text(node_keys, query.reader, "digits", chunk))
    world.core.relay.on_answer(world.now, chunk)
    assert worker_log(*arguments).lines == ("a line",) * is_sealed
