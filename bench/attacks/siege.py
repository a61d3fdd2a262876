"""A guarded fleet with one job that runs and runs, what its frames look like, and whether an attack has harmed it."""

from __future__ import annotations

import contextlib
import time
from collections.abc import Mapping
from pathlib import Path
from types import TracebackType
from typing import Any, Final, Self

from bench.attacks.fleet import HONEST, MEMBER, GuardedFleet, submit
from bench.attacks.forging import Frame, message, packed
from bench.attacks.someone import Heard, Someone
from bench.chaos import truth
from fog_common.errors import FogError
from fog_common.wire import topics
from fog_common.wire.api.states import ENDED

PATIENCE_S: Final = 120.0
"""Longest time without the next round; a machine that is busy needs a few, one that is harmed never gets there."""
MORE_MB: Final = 96.0
"""By which no process may have grown during an attack."""
SLOTS: Final = range(1 + len(HONEST))
CALLS: Final = ("Round", "Call")
"""Messages with which the root of fedavg and that of fog hand out the weights of a round."""


class Siege:
    """`with Siege(folder) as siege: …; assert siege.harm() == ""`."""

    def __init__(self, folder: Path, job: Mapping[str, Any] = {}, **options: Any) -> None:
        """job: sections of the job file beside the usual ones; options: of GuardedFleet."""
        self.fleet = GuardedFleet(folder, **options)
        self._sections = job
        self._stack = contextlib.ExitStack()
        self._letters = 0
        self.job = ""
        self.over = False
        """The job has ended, or may end: the next attack needs another one."""
        self.spent = False
        """A member is not what it was, so that others should not be tried on this fleet."""
        self._checked = 0
        """Rounds whose weights are known to follow from the history."""
        self._value = 0

    def __enter__(self) -> Self:
        with self._stack:
            fleet = self._stack.enter_context(self.fleet)
            self.watcher = self._stack.enter_context(fleet.watcher())
            self.client = self._stack.enter_context(fleet.client())
            fleet.wait_for_nodes(self.client, 1 + len(fleet.agents))
            self.begin()
            self._stack = self._stack.pop_all()
        return self

    def __exit__(self, kind: type[BaseException] | None, error: BaseException | None, trace: TracebackType | None) -> None:
        self._stack.close()

    # -- the honest job --------------------------------------------------------------------------

    def begin(self, job: Mapping[str, Any] | None = None) -> None:
        """Run a new job in place of the one that there is. job: as of Siege; None: sections as before."""
        self._sections = self._sections if job is None else job
        if self.job:
            with contextlib.suppress(FogError):  # it has ended
                self.client.request("job.cancel", job=self.job)
        self._letters += 1
        self.job = submit(self.client, self.fleet.job(**{"name": f"honest-{self._letters}", "train": {"rounds": 1_000_000}, **self._sections}))
        self.kind = f"{topics.BULK}~{self.job}"
        self.over, self._checked, self._value = False, 0, 0
        self.round_after(3)
        self.tasks: list[dict[str, Any]] = self.client.request("topology", job=self.job)["nodes"]
        """Of the job, parents before children."""
        self.root = str(self.tasks[0]["node"])
        self.remember()

    def status(self, after: int = 1 << 40) -> dict[str, Any]:
        return self.client.request("job.status", job=self.job, after=after)

    def round_after(self, number: int, updates: int = 0) -> dict[str, Any]:
        """The status once a round behind that one is closed, with the updates of so many slots at least. TimeoutError says what the job waits for."""
        until, newest = time.monotonic() + PATIENCE_S, 0
        while True:
            status = self.status(number)
            if any(_slots(record) >= updates for record in status["history"]):
                return status
            if status["round"] > newest and not updates:
                until, newest = time.monotonic() + PATIENCE_S, status["round"]
            if time.monotonic() > until or status["state"] in ENDED:
                raise TimeoutError(f"{status['state']}, {status['line']}, {status['problems']}, {status['waits']}")
            time.sleep(0.02)  # a status is all that a user has

    def task_on(self, node: str) -> dict[str, Any]:
        return next(task for task in self.status()["tasks"] if task["node"] == node)

    # -- what an attacker can have recorded --------------------------------------------------------

    def letter(self, sender: str, about: str = "", later: bool = False) -> Frame:
        """The newest letter of a node, or (`later`) the next one. about: type of its message, '' = any."""
        after = len(self.watcher.heard) if later else 0
        for heard in () if later else reversed(self.watcher.heard.copy()):
            if frame := self._letter(heard, sender, about):
                return frame
        heard = self.watcher.first(f"a message of {sender}", lambda heard: self._letter(heard, sender, about) is not None, after)
        return Frame.of(heard.payload)

    def own(self, node: str) -> Frame:
        """A letter of that node's trainer, as it would say it now. For a node that has said nothing forged yet."""
        return self.letter(node).but(sender=self.task_on(node)["task"], view=self.letter(self.root)["view"])

    def _letter(self, heard: Heard, sender: str, about: str) -> Frame | None:
        if not heard.topic.endswith(f"/{sender}/{self.kind}") or heard.payload[:1] != b"\xf6":
            return None
        frame = Frame.of(heard.payload)
        return frame if frame.tag == "offer" and frame["body"] and (not about or frame.body["type"] == about) else None

    def forged(self, node: str, body: Any, **fields: Any) -> Frame:
        """A letter of its own in place of a recorded one of `node`: no blobs, a stream of its own, all else as it was."""
        self._letters += 1
        own = {"stream": "forged", "seq": self._letters, "base": self._letters, "parts": [], "inline": []}
        return self.letter(node).but(body=body, **{**own, **fields})

    def control(self, node: str, about: str) -> dict[str, Any]:
        """The newest control message of that type which a node sent to the coordinator."""

        def sent(heard: Heard) -> bool:
            return heard.topic.endswith((f"/coordinator/{node}/ctl", f"/node/{node}/presence")) and message(heard.payload)["type"] == about

        known = next((heard for heard in reversed(self.watcher.heard.copy()) if sent(heard)), None)
        return message((known or self.watcher.first(f"{about} of {node}", sent)).payload)

    def enlist(self, attacker: Someone, **profile: Any) -> None:
        """Let a node without an agent announce itself as if it had one. profile: in place of what an honest node says of itself."""
        own = {"node": attacker.user, "nonce": "forged"}
        announce = self.control(MEMBER, "Announce") | own
        announce["profile"] |= profile
        attacker.say(topics.PRESENCE.at(fleet="main", node=attacker.user), packed(self.control(MEMBER, "Presence") | own | {"online": True}))
        self.tell(attacker, announce, self.control(MEMBER, "Heartbeat") | own | {"workers": []})

    def tell(self, attacker: Someone, *messages: Any) -> None:
        """Control messages to the coordinator; it has read them when this returns, or does not answer any more."""
        attacker.say(topics.to_coordinator("main", attacker.user), *map(packed, messages))
        with contextlib.suppress(FogError):
            self.client.request("ping")

    def inbox(self, node: str, sender: str, kind: str = "") -> str:
        """The topic on which `sender` reaches a node of the job."""
        return topics.inbox(self.fleet.fleet, _site(node), node, sender, _site(sender), kind or self.kind)

    # -- harm ------------------------------------------------------------------------------------

    def remember(self) -> None:
        """What comes before does not count as harm any more."""
        self._lives, self._memory = self.fleet.lives(), self.fleet.memory()
        self._log = len(self.fleet.log("broker"))
        self._heard = len(self.watcher.heard)

    def harm(self, secret: bytes = b"", restarted: tuple[str, ...] = (), aside: str = "") -> str:
        """What is wrong, one line each; '' if the job goes on as if nothing had happened.

        Two rounds are awaited that begin from now on: by then everybody has read what was sent before. secret: may not have been on the wire.
        restarted: daemons that the test itself ended. aside: a member that attacked, and whose own part in the job does not count.
        """
        self.spent = self.spent or bool(aside)
        updates = len(SLOTS) - bool(aside)
        if found := [f"{name} ended: {self.fleet.log(name)[-400:]}" for name in self.fleet.ended()]:
            return "\n".join(found)
        try:
            begun = self.status()["round"]
            now = self.round_after(self.round_after(begun + 1, updates)["round"], updates)
            found += self._weights(now["round"] - 1)
        except (TimeoutError, FogError) as error:
            found.append(f"the job does not go on: {error}")
        if secret and any(secret in heard.payload for heard in self.watcher.heard[self._heard :]):
            found.append("the secret was on the wire")
        return "\n".join([*found, *self.broken((*restarted, aside))])

    def broken(self, but: tuple[str, ...] = ()) -> list[str]:
        """Processes that ended, were replaced, thrown out by the broker, or have grown since `remember`. but: those that do not count."""
        lives = self.fleet.lives()
        found = [f"a process of {name} was replaced" for name, pids in self._lives.items() if lives.get(name) != pids and name not in but]
        lines = [line for line in self.fleet.thrown_out(self._log) if not any(f"{name}-" in line or f"{name}_" in line for name in but if name)]
        grown = {name: round(size - self._memory.get(name, size)) for name, size in self.fleet.memory().items()}
        return [
            *found,
            *(f"the broker threw someone out: {line}" for line in lines),
            *(f"{name} has grown by {more} MB" for name, more in grown.items() if more > MORE_MB and name.split()[0] not in but),
        ]

    def _weights(self, newest: int) -> list[str]:
        """Whether the weights that trainers got after that round are those of the updates in the history."""
        while self._checked < newest:
            records = self.status(self._checked)["history"]
            for record in records:
                if record["round"] > newest:
                    break
                members = truth.slots_of(record["examples"], SLOTS)
                if record["round"] != self._checked + 1 or members is None or len(members) != _slots(record):
                    return [f"round {record['round']} behind {self._checked}: updates of {_slots(record)} slots, {record['examples']} examples"]
                self._value, _ = truth.mean(self._value, record["round"], members, self._tree(self.tasks[0]["id"]))
                self._checked = record["round"]
        call = self.watcher.first(f"the call of round {newest + 1}", lambda heard: self._call(heard) == newest + 1, max(0, self._heard - 200))
        sent = Frame.of(call.payload).body["weights"][1]
        return [] if sent == truth.digest(self._value) else [f"the weights of round {newest} are not those that follow from the history"]

    def _call(self, heard: Heard) -> int:
        """Number of the round to which the root calls its members; 0: it says something else."""
        frame = self._letter(heard, self.root, "")
        return int(frame.body["number"]) if frame and frame.body["type"] in CALLS else 0

    def _tree(self, head: str) -> truth.Tree:
        """Slots and clusters below that task."""
        return tuple(task["slot"] if task["slot"] >= 0 else self._tree(task["id"]) for task in self.tasks if task["parent"] == head)

    def finish(self) -> Mapping[str, Any]:
        """Let the job finish with its present model."""
        self.over = True
        self.client.request("job.stop", job=self.job)
        return self.ended(self.job)

    def submit(self, **options: Any) -> str:
        """A further job of the same nodes."""
        self._letters += 1
        return submit(self.client, self.fleet.job(name=f"other-{self._letters}", **options))

    def ended(self, job: str) -> dict[str, Any]:
        """The job's last status, or the one that it has when patience is over."""
        until = time.monotonic() + PATIENCE_S
        while (status := self.client.request("job.status", job=job))["state"] not in ENDED and time.monotonic() < until:
            time.sleep(0.05)
        return status

    def received(self, node: str) -> int:
        """Payload bytes of casts that the node's worker has taken in, as it reports in a round that begins from now on."""
        end, begun = f"/coordinator/{node}/{topics.CONTROL}", self.status()["round"] + 2

        def own(heard: Heard) -> list[dict[str, Any]]:
            said = message(heard.payload) if heard.topic.endswith(end) else {}
            return [
                worker for worker in said.get("workers", ()) if worker["job"] == self.job and any(task["round"] >= begun for task in worker["tasks"])
            ]

        heard = self.watcher.first(f"a report of {node}", lambda heard: bool(own(heard)), len(self.watcher.heard))
        return int(own(heard)[0]["received"]["cast"])

    def restart_broker(self) -> None:
        """End it by force, as a service does with one that needs too much memory, and start it again."""
        self.fleet.restart_broker()
        self.watcher, self._heard = self._stack.enter_context(self.fleet.watcher()), 0

    def attacker(self, user: str = MEMBER) -> Someone:
        return self.fleet.login(user)


def _slots(record: Mapping[str, Any]) -> int:
    """Slots whose updates are in a round; a method with clusters counts them apart from the updates that the root gets."""
    return int(record.get("slots", record["updates"]))


def _site(node: str) -> str:
    return "cloud" if node.startswith(("cloud", "coordinator")) else "home"
