"""The operations of the `fogctl ui` HTTP API that show a served model's examples and events, and take labels.

Their docstrings are published in the OpenAPI document.
"""

from __future__ import annotations

from typing import Annotated
from weakref import WeakKeyDictionary

from msgspec import Meta, Struct

from fog_common.ids import Id
from fog_common.wire.data.examples import MAX_EXAMPLES, MAX_LABELS, ExampleLabel
from fogctl.web.gateway import Gateway
from fogctl.web.workflows import OperationContext
from foglearn.labelling import EventList, ExampleList, Labeller, LabelsStored

_labellers = WeakKeyDictionary[Gateway, Labeller]()
"""The channels to the nodes outlive a request, and end with the server's gateway."""
ExampleKey = Annotated[str, Meta(max_length=40, pattern=r"^[ -~]*\Z")]


class ExampleChoice(Struct, frozen=True, forbid_unknown_fields=True):
    model: Id
    count: Annotated[int, Meta(ge=0, le=MAX_EXAMPLES)] = MAX_EXAMPLES
    """About how many examples to fetch. With 0, no node is asked, and the result has only the counts."""
    skip: dict[Id, tuple[ExampleKey, ...]] = {}
    """The keys of the examples to leave out, by node."""
    mistakes: bool = False
    """Fetch the labelled examples that the model got wrong, instead of those that need a label."""
    nodes: tuple[Id, ...] = ()
    """Ask only these nodes, such as those that were `waiting`."""


class NewLabels(Struct, frozen=True, forbid_unknown_fields=True):
    model: Id
    node: Id
    labels: Annotated[tuple[ExampleLabel, ...], Meta(min_length=1, max_length=MAX_LABELS)]


class ServedModel(Struct, frozen=True, forbid_unknown_fields=True):
    model: Id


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


def _labeller(context: OperationContext) -> Labeller:
    return _labellers.setdefault(context.gateway, Labeller())
