"""The term: in the journal, in the coordinator's messages, and at the agent."""

from types import SimpleNamespace

import pytest
from msgspec.structs import replace

from fog_agent.daemon.assignments import StoredAssignments
from fog_agent.daemon.effects import StoreTerm
from fog_agent.daemon.node.assignment_files import AssignmentFiles
from fog_common.wire.api.requests import Ping
from fog_common.wire.control.messages import Desired
from fog_common.wire.types import MAX_SAFE_INTEGER
from fog_coordinator.shell.lease import LeaseLost
from support.agent_core import COORDINATOR, desired_job, desired_state, new_core, next_heartbeat
from support.coordinator_host import CoordinatorHost


@pytest.fixture
def machine(tmp_path, monkeypatch):
    (machine := CoordinatorHost(tmp_path, monkeypatch)).start()
    yield machine
    machine.stop()


def terms_sent(machine, node, **beat):
    """The terms that a node is told within two heartbeats."""
    messages = machine.announce(node, **beat)
    machine.now += 6.0
    return [message.term for message in messages + machine.announce(node, **beat) if isinstance(message, Desired)]


def test_the_term_rises_with_each_start_and_above_any_that_a_node_knows(machine):
    assert terms_sent(machine, "pi-1")[-1] == 1
    machine.start()
    assert (
        terms_sent(machine, "pi-1", term=40, desired_number=1)[-1] == 41
    )  # the former coordinator had got to the same number
    machine.start()
    assert terms_sent(machine, "pi-1")[-1] == 42


def test_a_coordinator_that_cannot_write_does_not_raise_its_term(machine):
    terms_sent(machine, "pi-1")
    machine.fill_disk()
    assert set(terms_sent(machine, "pi-1", term=40)) <= {1}


def test_an_implausible_term_counts_for_that_node_alone(machine):
    assert terms_sent(machine, "liar", term=MAX_SAFE_INTEGER)[-1] == MAX_SAFE_INTEGER
    assert 1 in terms_sent(machine, "pi-1") and machine.service._core.term.number == 1


def test_an_agent_obeys_no_lower_term_even_after_a_restart(tmp_path):
    core, files = new_core(), AssignmentFiles(tmp_path, "main", "pi-1")
    core.on_message(replace(desired_state(1, nonce="new"), term=5), COORDINATOR, 2.0)
    assert StoreTerm(5) in core.take_effects()
    files.write_term(5)
    (restarted := new_core()).on_start(files.read(), 2.0)
    for agent in (core, restarted):
        agent.on_message(replace(desired_state(9, desired_job("stale"), nonce="old"), term=4), COORDINATOR, 3.0)
        assert not agent.jobs and next_heartbeat(agent, 4.0).term == 5


def test_an_agent_obeys_a_coordinator_from_before_terms():
    (core := new_core()).on_start(StoredAssignments(term=5), 2.0)
    core.on_message(desired_state(1, desired_job("job")), COORDINATOR, 3.0)
    assert list(core.jobs) == ["job"]


def test_a_leader_cut_off_from_the_database_answers_until_nodes_obey_another(machine):
    terms_sent(machine, "pi-1")
    machine.service._journal.lease = SimpleNamespace(problem=lambda: "the journal is away")
    assert not terms_sent(machine, "pi-1", term=1) and "is away" in machine.ask(Ping()).body.disk
    with pytest.raises(LeaseLost):
        terms_sent(machine, "pi-1", term=2)
