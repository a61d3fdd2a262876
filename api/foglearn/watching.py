"""Asks the coordinator to watch a source, for `fogctl watch`, `Fleet.watch` and the page."""

from __future__ import annotations

import math
from collections.abc import Iterator, Mapping, Sequence
from typing import Any, Final

from fog_common import config
from fog_common.errors import ConfigError, JobFailed, TimedOut
from fog_common.ids import validate_id
from fog_common.wire.api.alarms import WatchStatus
from fog_common.wire.api.requests import LearningTime, ListNodes, ListWatches, ReadNode, StartWatch
from fog_common.wire.control.messages import Profile
from fog_common.wire.serving.sources import SOURCE_KINDS, SourceTraits
from fog_common.wire.text import format_list
from fog_learning.job.model_traits import BASELINE
from fog_learning.job.sections import JobFile, NodeSelector, job_spec
from fog_learning.validation.job_reader import job_from_document
from foglearn.choosing.examples import PHOTO_BASE
from foglearn.client import Client
from foglearn.job_completion import is_selected
from foglearn.job_polling import ask_with_retry
from foglearn.long_work import Log
from foglearn.pretrained import with_pretrained_base
from foglearn.submission import serving_job

POLL_S: Final = 0.5
PROBLEM_PATIENCE_S: Final = 30.0
"""How long a watch that has a problem is followed without a change of its state."""


def watch_request(
    client: Client,
    source: str,
    *,
    name: str = "",
    learning_s: float | None = None,
    events: str = "",
    hold_s: float | None = None,
    nodes: Sequence[str] | NodeSelector = (),
    changes: Mapping[str, Any] | None = None,
    notify_provisional: bool = False,
    log: Log = lambda text: None,
) -> StartWatch:
    """Return the request that starts a watch. For a camera, that prepares and uploads a base, which may take minutes.

    `changes` are keys of the training job. Raises ConfigError if an argument is wrong, or no node has the source.
    """
    source = validate_id(source, "the source")
    name = validate_id(name, "--name") if name else source
    if learning_s is not None:
        config.convert(learning_s, LearningTime, key="the seconds to learn")
    select = nodes if isinstance(nodes, NodeSelector) else NodeSelector(names=list(nodes))
    serving = config.Document(serving_job(name, has_sources=True), "")
    serving = serving.with_override("the source", "method.sources", [source])
    serving = serving.with_override("--events", "method.events", events or None)
    for key in ("names", "tier", "site", "labels"):
        if value := getattr(select, key):
            serving = serving.with_override("--on", f"nodes.select.{key}", value)
    traits = _source_traits(client, source, events, job_from_document(serving))
    serving_spec = job_spec(job_from_document(serving.with_override("--hold", "method.hold_s", hold_s)))
    training = with_pretrained_base(_training_job(name, traits, changes or {}), client, push=True, log=log)
    return StartWatch(name, training, serving_spec, learning_s, notify_provisional)


def is_served(watch: WatchStatus) -> bool:
    return watch.state in ("learning", "watching")


def follow_watch(
    client: Client, watch: WatchStatus, timeout_s: float | None, log: Log = lambda text: None
) -> WatchStatus:
    """Poll a watch until its first model answers, the time is up, or a problem holds it up. Return its last status."""
    changed_at = client.now()
    deadline = math.inf if timeout_s is None else changed_at + timeout_s
    state = ""
    while not is_served(watch) and watch.state != "stopped":
        now = client.now()
        if watch.state != state or not watch.problems:
            changed_at = now
        if now >= min(deadline, changed_at + PROBLEM_PATIENCE_S):
            break
        if watch.state != state:
            state = watch.state
            log(f"{watch.model}: {watch.line}")
        client.process_next_event(now + POLL_S)
        watches = ask_with_retry(client, ListWatches(watch.model)).watches
        watch = next((each for each in watches if each.model == watch.model), watch)
    return watch


def require_served(watch: WatchStatus) -> None:
    """Raise JobFailed if the watch waits for a person, and TimedOut if it only needs more time."""
    if is_served(watch):
        return
    if watch.state == "stopped":
        raise JobFailed("; ".join((f"the watch {watch.model} has been stopped", *watch.problems)))
    if watch.problems:
        raise JobFailed(
            f"{watch.model} has no model that answers: {'; '.join(watch.problems)}. "
            "The watch goes on once that is mended, and `fogctl watch` shows it"
        )
    raise TimedOut(f"{watch.model} does not answer yet ({watch.line}); the watch goes on, and `fogctl watch` shows it")


def node_profiles(client: Client, serving: JobFile | None = None) -> Iterator[tuple[str, Profile]]:
    """Yield the name and the profile of each node of the fleet, or of those that a job selects."""
    for node in client.ask(ListNodes()).nodes:
        if not node.revoked and (serving is None or is_selected(serving, node)):
            yield node.node, client.ask(ReadNode(node.node)).profile


def _source_traits(client: Client, source: str, events: str, serving: JobFile) -> SourceTraits:
    """Raise ConfigError unless a node has both the source and the broker for its events."""
    names, brokers = set[str](), set[str]()
    for _, profile in node_profiles(client, serving):
        kinds = profile.sources or {}
        names.update(kinds)
        if source in kinds:
            brokers.update(profile.event_brokers or ())
            if not events or events in brokers:
                return SOURCE_KINDS[kinds[source]]
    if source in names:
        others = f", only on {format_list(sorted(brokers))}" if brokers else ""
        raise ConfigError(
            f"no node with the source {source} may publish events on a broker named {events}{others}; "
            "add it with `publish_under` under `brokers` in a node's agent.yaml, and restart its agent"
        )
    which = "node" if serving.nodes.select == NodeSelector() else "selected node"
    others = f", only {format_list(sorted(names))}" if names else ""
    raise ConfigError(
        f"no {which} has a source {source}{others}; add it under `sources` in a node's agent.yaml, "
        "and restart its agent (see `fogctl docs watch`)"
    )


def _training_job(name: str, traits: SourceTraits, changes: Mapping[str, Any]) -> dict[str, Any]:
    model = {"name": BASELINE} | ({"source": PHOTO_BASE} if traits.gives == "photos" else {})
    job = {"name": name, "method": {"name": "fedavg"}, "model": model, "data": {"name": name, "local": True}}
    document = config.Document(job, "")
    for key, value in changes.items():
        if key in ("name", "method", "method.name", "model", "model.name", "data", "data.name") or key.startswith(
            "nodes"
        ):
            raise ConfigError(
                f"--set {key}: a watch chooses that itself; use --name or --on, "
                "or record, train and serve yourself (see `fogctl docs record`)"
            )
        document = document.with_override("--set", key, value)
    if traits.gives == "photos":  # the coordinator checks a sensor's job, once it has added the windows
        job_from_document(document)
    return document.root
