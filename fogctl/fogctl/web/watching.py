"""The operations of the HTTP API that start a watch and give verdicts. Their docstrings are published in the OpenAPI document."""

from __future__ import annotations

from pathlib import Path

from msgspec import Struct

from fog_common.errors import ConfigError
from fog_common.wire.api.alarms import AlarmList, WatchStatus
from fog_common.wire.api.requests import CloseAlarms, LearningTime, ReopenAlarms
from fog_common.wire.serving.alarms import HoldTime
from fog_common.wire.types import StrictStruct
from fogctl.selection import parse_node_selector
from fogctl.web.workflows import PREPARING_BASE, NoArguments, OperationContext
from foglearn.alarms import with_signatures
from foglearn.choosing.examples import PHOTO_BASE
from foglearn.watching import node_profiles, watch_request


class WatchSource(StrictStruct):
    source: str
    name: str = ""
    """That of the model. By default it is the source's."""
    learning_s: LearningTime | None = None
    """The learning period, which is a week by default."""
    on: tuple[str, ...] = ()
    """Selects the nodes, like the option --on."""
    events: str = ""
    hold: HoldTime | None = None
    notify_provisional: bool = False


class OfferedSource(Struct, frozen=True):
    name: str
    nodes: list[str]
    brokers: list[str]
    """Those on which any of its nodes may publish events."""


class OfferedSources(Struct, frozen=True):
    sources: list[OfferedSource]


def list_sources(context: OperationContext, arguments: NoArguments) -> OfferedSources:
    """List the sensors and cameras that can be watched, by name."""
    sources: dict[str, OfferedSource] = {}
    with context.gateway.client() as client:
        for node, profile in node_profiles(client):
            for name in profile.sources or ():
                source = sources.setdefault(name, OfferedSource(name, [], []))
                source.nodes.append(node)
                source.brokers[:] = sorted({*source.brokers, *(profile.event_brokers or ())})
    return OfferedSources([sources[name] for name in sorted(sources)])


def watch(context: OperationContext, arguments: WatchSource) -> WatchStatus:
    """Start what `fogctl watch` does, without waiting for a model. The first camera takes a minute or more, while its base is prepared."""
    if Path(PHOTO_BASE).is_dir():  # it would be read in place of the hub
        raise ConfigError(
            f"{PHOTO_BASE} is a folder where `fogctl ui` runs, and the web page reads none; watch it from a terminal"
        )
    with PREPARING_BASE, context.gateway.client() as client:
        request = watch_request(
            client,
            arguments.source,
            name=arguments.name,
            learning_s=arguments.learning_s,
            events=arguments.events,
            hold_s=arguments.hold,
            nodes=parse_node_selector(arguments.on),
            notify_provisional=arguments.notify_provisional,
        )
        return client.ask(request)


def close_alarms(context: OperationContext, arguments: CloseAlarms) -> AlarmList:
    """Close alarms with a verdict, or correct theirs. `alarms.show` later says what has come of it."""
    with context.gateway.client() as client:
        return client.ask(with_signatures(client, arguments))


def reopen_alarms(context: OperationContext, arguments: ReopenAlarms) -> AlarmList:
    """Take verdicts back, with what the model has learned from them."""
    with context.gateway.client() as client:
        return client.ask(with_signatures(client, arguments))
