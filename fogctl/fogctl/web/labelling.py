"""The operations of the `fogctl ui` HTTP API that use a labeller's channels: examples, labels, events and evidence.

Their docstrings are published in the OpenAPI document.
"""

from __future__ import annotations

import threading
from collections.abc import Iterator
from contextlib import contextmanager
from typing import Annotated, Final
from weakref import WeakKeyDictionary

from msgspec import Meta

from fog_common.errors import ConfigError, Unreachable
from fog_common.ids import Id
from fog_common.wire.api.requests import ListMachines, MachineName, ReadAlarm
from fog_common.wire.data.evidence import HISTORY_S, Evidence
from fog_common.wire.data.examples import MAX_EXAMPLES, MAX_LABELS, ExampleLabel
from fog_common.wire.types import StrictStruct
from fogctl.web.gateway import MAX_CONNECTIONS, Gateway
from fogctl.web.workflows import OperationContext
from foglearn.client import Client
from foglearn.labelling import EventList, ExampleList, Labeller, LabelsStored

MAX_EVIDENCE_REQUESTS: Final = MAX_CONNECTIONS // 2

_evidence_slots = threading.Semaphore(MAX_EVIDENCE_REQUESTS)
_labellers = WeakKeyDictionary[Gateway, Labeller]()
"""The channels to the nodes outlive a request, and end with the server's gateway."""
ExampleKey = Annotated[str, Meta(max_length=40, pattern=r"^[ -~]*\Z")]


class ExampleChoice(StrictStruct):
    model: Id
    count: Annotated[int, Meta(ge=0, le=MAX_EXAMPLES)] = MAX_EXAMPLES
    """About how many examples to fetch. With 0, no node is asked, and the result has only the counts."""
    skip: dict[Id, tuple[ExampleKey, ...]] = {}
    """The keys of the examples to leave out, by node."""
    mistakes: bool = False
    """Fetch the labelled examples that the model got wrong, instead of those that need a label."""
    nodes: tuple[Id, ...] = ()
    """Ask only these nodes, such as those that were `waiting`."""


class NewLabels(StrictStruct):
    model: Id
    node: Id
    labels: Annotated[tuple[ExampleLabel, ...], Meta(min_length=1, max_length=MAX_LABELS)]


class ServedModel(StrictStruct):
    model: Id


class MachineSpan(StrictStruct):
    machine: MachineName
    span_s: Annotated[float, Meta(ge=60, le=HISTORY_S)] = HISTORY_S
    job: str = ""
    node: str = ""
    """`job` and `node` choose among several that watch the machine. Without them, it is the first that is listed."""


def list_examples(context: OperationContext, arguments: ExampleChoice) -> ExampleList:
    """Fetch captured examples of a served model from the nodes that name you in `policy.capture.labellers`."""
    with context.gateway.client() as client:
        return _labeller(context).examples(
            client, arguments.model, arguments.count, arguments.skip, arguments.mistakes, arguments.nodes
        )


def label_examples(context: OperationContext, arguments: NewLabels) -> LabelsStored:
    """Store labels for the examples of one node. This needs a server from `fogctl label`, or one with --write."""
    with context.gateway.client() as client:
        return _labeller(context).label(client, arguments.model, arguments.node, arguments.labels)


def recent_events(context: OperationContext, arguments: ServedModel) -> EventList:
    """Fetch the latest events of a served model from the nodes that name you in `policy.capture.labellers`."""
    with context.gateway.client() as client:
        return _labeller(context).events(client, arguments.model)


def alarm_evidence(context: OperationContext, arguments: ReadAlarm) -> Evidence:
    """Fetch an alarm's curves or photos from its node, which must name you in `policy.capture.labellers`."""
    with _evidence_client(context) as client:
        return _labeller(context).evidence(client, client.ask(arguments))


def erase_evidence(context: OperationContext, arguments: ReadAlarm) -> Evidence:
    """Erase an alarm's curves and photos on its node. The record stays. If it fails, `problem` says why."""
    with _evidence_client(context) as client:
        return _labeller(context).evidence(client, client.ask(arguments), erase=True)


def machine_history(context: OperationContext, arguments: MachineSpan) -> Evidence:
    """Fetch a machine's readings, scores and picture from its node, which must name you as a labeller."""
    if not arguments.machine:
        raise ConfigError("machine: expected a name; `machines.list` has them")
    with _evidence_client(context) as client:
        for machine in client.ask(ListMachines(arguments.machine)).machines:
            if arguments.job in ("", machine.job) and arguments.node in ("", machine.node):
                return _labeller(context).history(client, machine, arguments.span_s)
    raise ConfigError("that job and node do not watch this machine; `machines.list` says which do")


@contextmanager
def _evidence_client(context: OperationContext) -> Iterator[Client]:
    """Slow nodes must leave connections and threads for the other requests, so a surplus one does not even queue."""
    if not _evidence_slots.acquire(blocking=False):
        raise Unreachable(f"{MAX_EVIDENCE_REQUESTS} requests for curves or photos are under way already; try again")
    try:
        with context.gateway.client() as client:
            yield client
    finally:
        _evidence_slots.release()


def _labeller(context: OperationContext) -> Labeller:
    return _labellers.setdefault(context.gateway, Labeller())
