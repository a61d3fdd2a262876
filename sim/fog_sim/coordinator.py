"""The coordinator's process in the simulator, which runs in virtual time on the event queue `world.kernel`.

It drives the two parts of the real coordinator that do no I/O. The `Core` holds all state and makes the decisions, and
the `Exchange` translates between it and MQTT messages. They return effects, which are requests such as "send this" or
"store that", and this class carries those out on the simulated network and disk. The journal is kept in memory as the
rows that SQLite would hold.

It also simulates the child process in which the coordinator checks a model file and exports it to ONNX.

The real export code runs in this process. Tests often use stand-ins, files that hold no real tensors, and those get a
placeholder export. A check may come with a model card, which describes the architecture, and with `claimed_export`, an
export that a node has made and that only needs verifying. The verdict is "sound" (valid), "broken", or "unknown" if
this machine could not do the check.
"""

from __future__ import annotations

from collections.abc import Iterable
from functools import partial
from typing import Any, Final, Protocol

import msgspec

from fog_common.bus.base import BusEvent
from fog_common.errors import FogError, Refused, WireError
from fog_common.files.store import FileStore, MemoryFileStore, load_file
from fog_common.wire import tensors
from fog_common.wire.api.json_form import reply_to_json
from fog_common.wire.api.models import ModelVersion
from fog_common.wire.api.requests import ApiRequest, ReplyBody
from fog_common.wire.control.messages import Reply, Request
from fog_common.wire.serving.deployment import Export, Signature, TensorSpec
from fog_coordinator.core import Core
from fog_coordinator.messaging import request_dispatch
from fog_coordinator.messaging.exchange import (
    AcknowledgeResult,
    DesiredTooLarge,
    Exchange,
    ResultRefused,
    StoreResult,
    inbox_filters,
)
from fog_coordinator.registry.export_queue import CheckOutcome
from fog_coordinator.state.credentials import Credentials
from fog_coordinator.state.effects import (
    CheckModel,
    CopyResult,
    EraseFiles,
    EraseResult,
    JournalRecord,
    JournalRow,
    SendReply,
    SendToNode,
    ShareResult,
)
from fog_coordinator.state.timeouts import Rules
from fog_learning.core.model_card import read_card
from fog_sim.interfaces import Port
from fog_sim.links import WIRED
from fog_sim.network import Connection, SimBroker
from fog_sim.virtual_time import Kernel, Wakeup

CHECK_S: Final = 0.5
STANDIN_PREFIX: Final = b"standin"
"""The first bytes of a file that stands in for an ONNX model."""
STANDIN_SIGNATURE: Final = Signature(
    (TensorSpec("input", "FP32", (-1, 4)),), (TensorSpec("output", "FP32", (-1, 3)),), ("a", "b", "c")
)


def run_check(check: CheckModel, store: FileStore) -> CheckOutcome:
    """Check a model, and put the files of its export into the store. No memory or time limit applies."""
    try:
        content = load_file(store, check.source)
        # A file is also a stand-in if it comes with a card but has no readable tensors.
        is_standin = content.startswith(STANDIN_PREFIX) or (check.card is not None and not _has_tensors(content))
        if is_standin:
            export = check.claimed_export or Export("float32", check.source, STANDIN_SIGNATURE)
            return CheckOutcome(check, "sound", export)
        return _export_or_verify(check, store, content)
    except FogError as error:
        return CheckOutcome(check, "broken", reason=str(error))
    except (ImportError, OSError) as error:
        return CheckOutcome(check, "unknown", reason=str(error))


def _export_or_verify(check: CheckModel, store: FileStore, content: bytes) -> CheckOutcome:
    from fog_learning.serving.export.source import export_source, is_result, verify_node_export

    if check.claimed_export is not None:
        return CheckOutcome(check, "sound", verify_node_export(check.claimed_export, store, content, check.card))
    # The result of a training job carries its card inside the file.
    card = read_card("the file", content)[0] if check.card is None and is_result(content) else None
    try:
        files = export_source(content, check.card, store=store)
    except Refused as error:  # it needs torch, which a simulated coordinator lacks
        return CheckOutcome(check, "unknown" if check.number else "sound", None, card, str(error))
    for file in files.contents.values():
        store.put(file)
    return CheckOutcome(check, "sound", files.export, card)


def _has_tensors(content: bytes) -> bool:
    try:
        return bool(tensors.unpack(content))
    except WireError:
        return False


USER: Final = "operator"


class CoordinatorWorld(Protocol):
    """The part of the simulation that the coordinator uses."""

    kernel: Kernel
    broker: SimBroker
    fleet: str
    """The name of the deployment, which is part of its MQTT topics."""

    def trace(self, kind: str, node: str, text: str) -> None: ...


class SimCoordinator:
    """Feeds MQTT events, timers and requests to the real coordinator core, and carries out its effects.

    `rows`, `results`, `kept_models` and `files` stand for the disk, and survive `kill`. Each `boot` builds a new core
    from them, as a real restart does.
    """

    connection: Connection
    core: Core
    _exchange: Exchange

    def __init__(
        self, world: CoordinatorWorld, rules: Rules = Rules(), credentials: Credentials = Credentials()
    ) -> None:
        self.world = world
        self.rules = rules
        self._credentials = credentials
        self.port = Port(WIRED)
        self.rows: dict[str, dict[tuple[str | int, ...], bytes]] = {}
        """The journal, by table and key."""
        self.results: dict[str, bytes] = {}
        """The final weights of each job."""
        self.kept_models: dict[str, dict[int, bytes]] = {}
        """The intermediate models that a job was asked to keep, by job and round."""
        self.files = MemoryFileStore()
        self.replies: dict[str, Reply] = {}
        self.alive = False
        self._boots = 0
        self._request_count = 0
        self._wakeup = Wakeup(world.kernel, self._on_timer)

    def boot(self) -> None:
        self._boots += 1
        self.alive = True
        tables = {table: sorted(rows.items()) for table, rows in self.rows.items()}
        self.connection = Connection(self.world.broker, self.port, self._on_bus_event)
        self.core = Core(
            f"coordinator-{self._boots}", tables, self.rules, files=self.files, credentials=self._credentials
        )
        self._exchange = Exchange(self.world.fleet, self.core, self._boots, self.connection.publish)
        self.connection.subscribe(*inbox_filters(self.world.fleet))
        self.connection.start()

    def kill(self) -> None:
        if self.alive:
            self.alive = False
            self._wakeup.set(None)
            self.connection.kill()

    def request(self, command: str, **arguments: Any) -> Reply:
        """Handle a user's request at once, bypassing the network. The body is the JSON that the CLI prints."""
        reply = self.reply(command, arguments)
        body = reply_to_json(reply.body) if reply.body is not None else {}
        return Reply(reply.id, body, reply.exit_code, reply.error)

    def ask(self, request: ApiRequest[ReplyBody]) -> ReplyBody:
        """Handle a typed request at once, and return the reply's body. The caller must know that it is not refused."""
        body: ReplyBody = self.reply(request.command, msgspec.to_builtins(request)).body
        return body

    def add_model(
        self, name: str, content: bytes = STANDIN_PREFIX, signature: Signature = STANDIN_SIGNATURE, **fields: Any
    ) -> ModelVersion:
        """Put a version into the model registry without checking it, with `content` as its float32 ONNX export.

        The default content is a marker that stands in for a real model. `signature` describes the model's inputs and
        outputs, and `fields` sets further fields of the version.
        """
        file = self.files.put(content)
        fields = {"user": USER, "exports": {"float32": Export("float32", file, signature)}, **fields}
        version = self.core.registrar.add(self.world.kernel.now, ModelVersion(name=name, source=file, **fields))
        self._perform_effects()
        return version

    def add_export(self, name: str, export: Export, contents: Iterable[bytes], **fields: Any) -> ModelVersion:
        """Add a version whose export is cut into groups of layers. `contents` has all files, the full model first."""
        full_model, *others = contents
        for content in others:
            self.files.put(content)
        return self.add_model(name, full_model, exports={"float32": export}, **fields)

    def _run_check(self, boots: int, check: CheckModel) -> None:
        """Export or verify a model file, and report the outcome to the registrar, which adds the model versions."""
        # A real check runs in a child process, so it does not survive a restart of the coordinator.
        if self.alive and boots == self._boots:
            self.core.registrar.on_checked(self.world.kernel.now, run_check(check, self.files))
            self._perform_effects()

    def reply(self, command: str, arguments: dict[str, Any]) -> Reply:
        """Handle a request at once, and return the reply with its typed body."""
        self._request_count += 1
        session = f"s{self._request_count}"
        request = Request(f"r{self._request_count}", command, arguments)
        request_dispatch.handle_request(self.core, self.world.kernel.now, USER, session, request)
        self._perform_effects()
        return self.replies.pop(session)

    def _on_bus_event(self, event: BusEvent) -> None:
        if not self.alive:
            return
        try:
            self._exchange.on_bus(self.world.kernel.now, event)
        except WireError as error:
            self.world.trace("rejected", "coordinator", f"{error.reason}: {error}")
        self._perform_effects()

    def _on_timer(self) -> None:
        if self.alive:
            self._exchange.on_timer(self.world.kernel.now)
            self._perform_effects()

    def _perform_effects(self) -> None:
        exchange = self._exchange
        now = self.world.kernel.now
        while effects := exchange.take_effects():
            for effect in effects:
                match effect:
                    case JournalRecord(rows):
                        self._write_rows(rows)
                    case SendToNode():
                        for frame in exchange.encode_frames(now, effect):
                            self.connection.publish(*frame, qos=1)
                    case SendReply(_, session, reply):
                        self.replies[session] = reply
                    case StoreResult(received, files):
                        for file in files:
                            self.files.put(file)
                        self.results[received.result.job] = bytes(received.weights or b"")
                        self.kept_models[received.result.job] = {
                            round_number: bytes(received.content(blob) or b"")
                            for round_number, blob in received.kept_models.items()
                        }
                        exchange.on_stored(now, received)
                    case CheckModel():
                        self.world.kernel.after(CHECK_S, partial(self._run_check, self._boots, effect))
                    case CopyResult(job, new_id) if job in self.results:
                        self.results[new_id] = self.results[job]
                        self.kept_models[new_id] = self.kept_models[job]
                    case EraseResult(job):
                        self.results.pop(job, None)
                        self.kept_models.pop(job, None)
                    case EraseFiles():
                        self.core.files.erase(now, effect)
                    case AcknowledgeResult():
                        exchange.on_accepted(effect)
                    case ShareResult(job, round=round_number):  # make a result available for download
                        self.files.put(self.kept_models[job][round_number] if round_number else self.results[job])
                    case ResultRefused(job, node, reason):
                        self.world.trace("refused", node, f"result of {job}: {reason}")
                    case DesiredTooLarge(node, unsent_reason):  # the list of what the node should run is too large
                        self.world.trace("unsent", node, unsent_reason)
        self._wakeup.set(exchange.next_timer() if self.alive else None)

    def _write_rows(self, rows: tuple[JournalRow, ...]) -> None:
        """Apply rows to the journal. A row without a body deletes all rows whose key starts with its key."""
        for row in rows:
            table = self.rows.setdefault(row.table, {})
            if row.body is None:
                for key in [key for key in table if key[: len(row.key)] == row.key]:
                    del table[key]
            else:
                table[row.key] = row.body
