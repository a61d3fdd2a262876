"""Commands that act on several names or a selector, on a simulated fleet."""

import json
import shlex
from functools import partial

import pytest
from msgspec.structs import replace

from fog_common.errors import Unreachable
from fog_common.wire.api.access_control import NodeRecord
from fog_common.wire.api.requests import ListNodes, SetNode
from fog_coordinator.core import Core
from fog_coordinator.security.user_directories import UserListing
from fog_coordinator.state.effects import BLOCKED_MARKER
from fog_sim import coordinator
from fogctl.session import Session
from support.cli import run
from support.loops import LoopWorld
from support.operated import spec
from support.serving import ServingWorld
from support.terminal import SimClient


class Operator:
    """Runs fogctl against a simulated fleet. Each request takes longer than the coordinator gathers changes."""

    def __init__(self, world, monkeypatch, capsys):
        self.world = world
        self.client = SimClient(world)
        self.client.request_delay_s = 0.5
        self._monkeypatch = monkeypatch
        self._capsys = capsys
        monkeypatch.setattr(Session, "client", lambda *_, **__: self.client)
        world.wait(3.0)

    def text(self, line, answer=None):
        """Return the exit code and all output. With an `answer`, there is a terminal on which it is typed."""
        self._monkeypatch.setattr("sys.stdin.isatty", lambda: answer is not None)
        self._monkeypatch.setattr("sys.stdin.readline", lambda: f"{answer}\n")
        code, out, error = run(self._capsys, *shlex.split(line))
        return code, error + out

    def json(self, line, code=0):
        actual_code, out, error = run(self._capsys, *shlex.split(line), "--json")
        assert (actual_code, error) == (code, ""), out
        return json.loads(out)["error" if code else "data"]

    def outcomes(self, line, code=0):
        return {item["name"]: item["outcome"] for item in self.json(line, code)["items"]}

    def nodes(self, field):
        return {node["node"]: node[field] for node in self.world.request("node.list")["nodes"]}

    def nodes_that_are(self, field):
        return [name for name, value in self.nodes(field).items() if value]

    def jobs(self):
        return sorted(job["job"] for job in self.world.request("job.list")["jobs"])

    def versions(self):
        return sorted(row["model"] for row in self.world.request("model.list")["versions"])

    def intercept(self, replacement):
        """Send all requests to `replacement(request, ask)`."""
        self._monkeypatch.setattr(self.client, "ask", partial(replacement, ask=self.client.ask))


@pytest.fixture
def operator(monkeypatch, capsys):
    return Operator(ServingWorld(), monkeypatch, capsys)


# -- nodes ---------------------------------------------------------------------------------


def test_set_changes_only_what_is_given(operator):
    operator.json("node set node-1 --tier fog --site home --no-right head --label line=1")
    operator.json("node set node-2 --tier thing --site home --label line=2")
    items = operator.json("node set 'node-[12]' --right infer --label hall=a")["items"]
    assert [(item["result"]["tier"], item["result"]["rights"], item["result"]["labels"]) for item in items] == [
        ("fog", ["aggregate", "hold_copies", "see_samples", "infer"], {"line": "1", "hall": "a"}),
        ("thing", ["hold_copies", "infer"], {"line": "2", "hall": "a"}),
    ]


@pytest.mark.parametrize(
    ("selector", "names"),
    [
        ("'node-*' 'cloud-?'", "cloud-1 cloud-2 node-1 node-2 node-3"),
        ("--on tier=cloud", "cloud-1 cloud-2"),
        ("'*-2' --on site=home,yard", "node-2"),
        ("--on label.line=3 --on tier=edge", "node-1"),
        ("node-3 node-1 node-3", "node-3 node-1"),
        ("node-2", "node-2"),
    ],
)
def test_a_dry_run_lists_the_chosen_nodes_and_changes_nothing(operator, selector, names):
    operator.json("node set node-1 cloud-1 --label line=3")
    audit = operator.json("audit")["entries"]
    for command in ("node drain", "node set --label line=4"):
        outcomes = operator.outcomes(f"{command} {selector} --dry-run")
        assert list(outcomes.items()) == [(name, "planned") for name in names.split()]
    assert operator.json("audit")["entries"] == audit


@pytest.mark.parametrize(
    ("line", "words"),
    [
        ("node drain", "name one or more nodes"),
        ("node drain 'node-*' 'pi-*'", "no node matches 'pi-*'"),
        ("node drain --on site=yard", "no node matches 'site=yard'"),
        ("node drain --on colour=red", "expected tier=…"),
        ("node set '*'", "nothing to set"),
        ("node set '*' --tier moon --dry-run", "tier"),
        ("node set '*' --label a=1 --no-label a", "both"),
        ("job rm", "name one or more jobs"),
        ("job rm --state running", "expected finished, failed, cancelled"),
        ("job rm --older-than 30", "with its unit"),
        ("job rm --state failed --yes", "no job matches"),
        ("model rm", "name one or more versions"),
        ("model rm m 'x*'", "names no version"),
        ("model rm m --keep-newest 1", "no version matches"),
    ],
)
def test_a_bad_selector_is_an_error(operator, line, words):
    assert words in operator.json(line, code=2)["message"]
    assert not operator.nodes_that_are("draining")


def test_a_dry_run_foresees_that_a_node_has_no_record(operator):
    operator.json("node set node-1 --tier edge --site home")
    outcomes = operator.outcomes("node set node-1 node-2 --right infer --dry-run", code=2)
    assert outcomes == {"node-1": "planned", "node-2": "failed"}


def test_one_failure_does_not_stop_the_rest(operator):
    error = operator.json("node drain node-1 nodd-2 node-3", code=2)
    assert [(item["outcome"], item["exit_code"]) for item in error["items"]] == [
        ("done", 0),
        ("failed", 2),
        ("done", 0),
    ]
    assert error["message"] == "2 nodes done, 1 failed: nodd-2"
    assert operator.nodes_that_are("draining") == ["node-1", "node-3"]
    operator.json("node drain '*' --undo")
    assert not operator.nodes_that_are("draining")


def test_failures_of_different_kinds_give_exit_code_1(operator):
    operator.world.nodes["node-3"].stop()
    items = operator.json("node rm node-1 other node-3", code=1)["items"]
    assert [item["exit_code"] for item in items] == [4, 2, 0]


def test_a_silent_coordinator_is_not_asked_for_each_remaining_name(operator):
    asked = []

    def fall_silent(request, ask):
        if isinstance(request, SetNode):
            asked.append(request.node)
            if len(asked) > 1:
                raise Unreachable("no answer")
        return ask(request)

    operator.intercept(fall_silent)
    assert [*operator.outcomes("node set 'node-*' --label a=1", code=3).values()] == ["done", "failed", "failed"]
    assert asked == ["node-1", "node-2"]


def test_a_selector_asks_on_a_terminal(operator):
    code, text = operator.text("node drain 'node-*'", answer="n")
    assert code == 130 and "node-3: would be drained" in text and "Drain 3 nodes?" in text
    assert not operator.nodes_that_are("draining")
    assert operator.text("node drain 'node-*'", answer="y")[0] == 0
    assert len(operator.nodes_that_are("draining")) == 3
    assert operator.text("node drain 'node-*' --undo --yes", answer="n")[0] == 0


def test_a_selector_leaves_revoked_nodes(operator):
    assert operator.outcomes("node revoke node-1 node-2") == {"node-1": "done", "node-2": "done"}
    assert operator.outcomes("node set 'node-*' --label a=1") == {"node-1": "left", "node-2": "left", "node-3": "done"}


@pytest.mark.parametrize("command", ["drain", "revoke"])
def test_no_task_moves_to_a_node_whose_turn_is_still_to_come(operator, command):
    world = operator.world.start_job(spec(rounds=1000))

    def server_node():
        return next(task["node"] for task in world.status("a")["tasks"] if task["task"] == "server")

    home = server_node()
    (spare,) = {"cloud-1", "cloud-2"} - {home}
    server_nodes = set()

    def watch(request, ask):
        world.wait(3.0)
        server_nodes.add(server_node())
        return ask(request)

    operator.intercept(watch)
    operator.json(f"node {command} {home} {spare}")
    world.wait_until(lambda: server_node().startswith("node-"))
    assert spare not in server_nodes


# -- jobs and versions ---------------------------------------------------------------------


@pytest.fixture
def with_jobs(operator):
    """`old` has finished over a minute ago, `new` has just finished, `off` is cancelled, and `on` runs."""
    world = operator.world
    world.run_to_finish(world.submit(spec("old", rounds=1)))
    world.wait(100.0)
    world.run_to_finish(world.submit(spec("new", rounds=1)))
    world.submit(spec("on", rounds=1000))
    world.request("job.cancel", job=world.submit(spec("off")))
    return operator


def test_a_selector_removes_only_ended_jobs(with_jobs):
    operator = with_jobs
    assert operator.outcomes("job rm --older-than 90s --dry-run") == {"old": "planned"}
    assert operator.outcomes("job rm 'o*' --state cancelled,failed --dry-run") == {"off": "planned"}
    assert "add --yes" in operator.json("job rm '*'", code=4)["message"]
    assert operator.text("job rm '*'")[0] == 4
    assert len(operator.jobs()) == 4
    code, text = operator.text("job rm '*'", answer="y")
    assert code == 0 and "on: left, because it is running" in text and "3 jobs done, 1 left" in text
    assert operator.jobs() == ["on"]
    assert operator.versions() == ["new:1", "old:1"]


def test_named_jobs_with_a_model_need_yes_as_one_does(with_jobs):
    assert with_jobs.outcomes("job rm old off on", code=4) == {"old": "failed", "off": "done", "on": "failed"}
    assert with_jobs.outcomes("job rm old new --yes") == {"old": "done", "new": "done"}


def test_a_selector_leaves_the_versions_that_are_needed(operator):
    world = operator.world
    for number in range(1, 6):
        world.add_model(bytes([number]))
    world.add_model(name="other")
    world.serve("m:1")
    world.request("model.tag", model="m:2", tag="stable")
    assert "add --yes" in operator.json("model rm --keep-newest 2", code=4)["message"]
    code, text = operator.text("model rm --keep-newest 2 --yes")
    assert code == 0 and "m:2: left, because it is tagged stable" in text and "m:1: left, because it is" in text
    assert operator.versions() == ["m:1", "m:2", "m:4", "m:5", "other:1"]
    assert operator.outcomes("model rm m:1 m:4 m:9", code=1) == {"m:1": "failed", "m:4": "done", "m:9": "failed"}
    operator.json("model rm 'm:*' --yes")
    assert operator.versions() == ["m:1", "m:2", "other:1"]


def test_versions_are_selected_by_age_and_the_last_good_one_is_kept(operator):
    world = operator.world
    world.wait(100.0)
    for number, (created_at, set_aside) in enumerate([(1.0, ""), (2.0, ""), (90.0, "it is worse")]):
        version = world.coordinator.core.models.resolve(world.add_model(bytes([number])))
        world.coordinator.core.models.add(replace(version, name="n", created_at=created_at, set_aside=set_aside))
    assert operator.outcomes("model rm n --older-than 1m --dry-run") == {"n:2": "planned", "n:1": "planned"}
    assert operator.outcomes("model rm n --keep-newest 1 --dry-run") == {"n:2": "left", "n:1": "planned"}


def test_a_selector_leaves_what_a_loop_needs(monkeypatch, capsys):
    world = LoopWorld(monkeypatch)
    operator = Operator(world, monkeypatch, capsys)
    operator.client.request_delay_s = 0.0
    world.start_loop()
    world.report_labels(500)
    world.wait_until(lambda: world.loop.cycles and world.loop.cycles[0].version)
    assert operator.outcomes("model rm '*' --yes") == {"m:2": "left", "m:1": "left"}
    assert set(operator.outcomes("job rm '*' --yes").values()) == {"left"}


# -- after a lost journal ------------------------------------------------------------------


def lose_journal(operator, monkeypatch):
    """Restart the coordinator with an empty journal, and with only the cloud nodes in its configuration."""
    configured = dict.fromkeys(("cloud-1", "cloud-2"), NodeRecord("cloud", "cloud"))
    monkeypatch.setattr(coordinator, "Core", partial(Core, nodes=configured))
    operator.world.coordinator.kill()
    operator.world.coordinator.rows.clear()
    operator.world.coordinator.boot()
    operator.world.wait(10.0)


@pytest.fixture
def sealed(monkeypatch, capsys):
    return Operator(ServingWorld(sealed=True), monkeypatch, capsys)


def test_one_command_admits_the_forgotten_nodes_and_again_those_that_return(sealed, monkeypatch):
    sealed.world.nodes["node-3"].stop()
    lose_journal(sealed, monkeypatch)
    assert [item["command"] for item in sealed.json("status")["attention"]] == ["fogctl node admit"]
    assert "fogctl node admit" in sealed.nodes("note")["node-1"]
    assert [text[:15] for text in sealed.world.request("ping")["troubles"]] == ["node-1, node-2:"]
    reasons = {node.node: node.exclusion_reason for node in sealed.world.coordinator.ask(ListNodes()).nodes}
    assert "no operator has admitted it" in reasons["node-1"]
    assert set(sealed.outcomes("node set 'node-*' --tier edge --site home").values()) == {"left"}
    code, text = sealed.text("node admit")
    assert code == 4 and "node-1: claims tier edge, site home; would get head, hold_copies" in text
    assert "node-1, node-2: tier edge" in text and "cannot read earlier revocations" in text
    assert sealed.outcomes("node admit --yes") == {"node-1": "done", "node-2": "done"}
    assert sealed.outcomes("node admit") == {}
    assert sealed.outcomes("node admit node-1") == {"node-1": "left"}
    sealed.world.nodes["node-3"].boot()
    sealed.world.wait(5.0)
    assert sealed.outcomes("node admit --yes") == {"node-3": "done"}
    assert sealed.json("status")["attention"] == []


def test_a_revoked_node_or_one_without_a_valid_certificate_is_not_admitted(sealed, monkeypatch):
    lose_journal(sealed, monkeypatch)
    core = sealed.world.coordinator.core
    core.broker_users._awaits_response = True
    core.broker_users.on_response(0.0, UserListing(core.broker_users._batch_id, {"node-1": BLOCKED_MARKER}))
    core.node_table.get("node-2").certificate_holder = None
    expired = core.node_table.get("node-3")
    expired.certificate_holder = replace(expired.certificate_holder, expires_at=1.0)
    code, text = sealed.text("node admit --yes")
    assert code == 0
    assert "node-1: left, because it was revoked" in text
    assert "node-2: left, because it shows no certificate" in text
    assert "node-3: left, because its certificate has expired" in text
    assert set(sealed.outcomes("node admit node-1 node-2 node-3 --yes", code=4).values()) == {"failed"}
    assert sealed.nodes_that_are("admitted") == ["cloud-1", "cloud-2"]
