"""Answers the requests that start, stop and list watches. A repeated request has no further effect."""

from __future__ import annotations

from typing import Any, Final

import msgspec
from msgspec.structs import replace

from fog_common.errors import ConfigError, Refused
from fog_common.wire.api.alarms import DEFAULT_LEARNING_S, WatchList, WatchStatus
from fog_common.wire.api.requests import StartWatch
from fog_common.wire.serving.alarms import WATCH_HOLD_S
from fog_common.wire.text import format_list
from fog_coordinator.alarms.watch_table import SourceWatch
from fog_coordinator.api.automatic_jobs import live_job_named
from fog_coordinator.api.models import check_owner
from fog_coordinator.api.plans import MAX_SPEC_BYTES
from fog_coordinator.core import Core
from fog_coordinator.jobs.version_pinning import pin_versions
from fog_coordinator.serving.sources import check_source_names
from fog_coordinator.state.problem_texts import unknown_name_error
from fog_coordinator.watching.controller import step_watch, stop
from fog_coordinator.watching.first_model import source_traits
from fog_coordinator.watching.status import watch_status
from fog_learning.job.sections import Nodes, NodeSelector

MAX_WATCHES: Final = 200


def start_watch(core: Core, now: float, user: str, request: StartWatch) -> WatchStatus:
    """Begin a watch, let a stopped one go on, or change the options of one that runs."""
    if len(msgspec.msgpack.encode((request.training, request.serving))) > MAX_SPEC_BYTES:
        raise ConfigError(f"its jobs take more than {MAX_SPEC_BYTES // 1024} KiB")
    watch = SourceWatch(
        model=request.model,
        user=user,
        training=request.training,
        serving=request.serving,
        learning_s=request.learning_s or DEFAULT_LEARNING_S,
        notify_provisional=request.notify_provisional,
        started_at=now,
    )
    _check(core, watch)
    table = core.alarms.watches
    if (earlier := table.by_model.get(watch.model)) is not None:
        check_owner(core, user, f"the watch {watch.model}", earlier.user)
        if _goes_on(core, earlier, watch):
            _continue(core, now, earlier, request)
            return watch_status(core, now, earlier)
        watch.earlier_recordings = (*earlier.earlier_recordings, earlier.recording)
        watch.serving = _merged(earlier.serving, watch.serving) if earlier.source == watch.source else watch.serving
    elif len(table.by_model) >= MAX_WATCHES:
        raise Refused(f"there are {MAX_WATCHES} watches; use the name of one that is stopped")
    elif core.models.versions(watch.model):
        raise Refused(f"there is a model {watch.model} already; choose another name with --name")
    if job := live_job_named(core, watch.model):
        raise Refused(f"job {job.id} has the name {watch.model}; wait for its end, or choose another with --name")
    is_continuous = all(each.gives == "readings" or each.is_video for each in source_traits(core, watch))
    if is_continuous and watch.serving["method"].get("hold_s") is None:  # a camera that finds parts ignores it
        watch.serving["method"]["hold_s"] = WATCH_HOLD_S
    table.forget_periods(watch.model)
    table.save(watch)
    step_watch(core, now, watch)
    return watch_status(core, now, watch)


def stop_watch(core: Core, now: float, user: str, name: str) -> WatchStatus:
    watches = _named(core, name)
    running = [each for each in watches if each.stopped_at is None] or watches[:1]
    if len(running) > 1:
        raise ConfigError(f"{format_list([each.model for each in running])} watch {name}; name the one to stop")
    check_owner(core, user, f"the watch {running[0].model}", running[0].user)
    stop(core, now, running[0])
    return watch_status(core, now, running[0])


def list_watches(core: Core, now: float, name: str) -> WatchList:
    watches = _named(core, name) if name else sorted(core.alarms.watches.by_model.values(), key=lambda each: each.model)
    return WatchList(tuple(watch_status(core, now, each) for each in watches))


def _named(core: Core, name: str) -> list[SourceWatch]:
    watches = core.alarms.watches.by_model
    if found := [watches[name]] if name in watches else [each for each in watches.values() if each.source == name]:
        return found
    raise unknown_name_error("watch", name, watches, "there is none")


def _check(core: Core, watch: SourceWatch) -> None:
    """Raise now what would otherwise show only after the first recording."""
    file, method = core.check_job(watch.serving)
    sources = watch.serving["method"].get("sources") if method.serves else ()
    if not sources or len(sources) != 1 or file.model.get("registry") != watch.model or file.name == watch.model:
        raise ConfigError(f"serving: expected a job that serves {watch.model} from one source, under another name")
    check_source_names(file, sources, core.node_table)
    if len(kinds := {traits.gives for traits in source_traits(core, watch)}) > 1:
        raise ConfigError(f"{watch.source} is a sensor on some nodes and a camera on others; choose nodes with --node")
    if not isinstance(data := watch.training.get("data"), dict) or not isinstance(data.get("windows", {}), dict):
        raise ConfigError("training.data: expected a section, as in a job file")
    if kinds != {"photos"}:
        data = {**data, "windows": {"length": 10, "time": "time", **data.get("windows", {})}}
    file, method = core.check_job({**watch.training, "data": data})
    if not file.learns_machines or file.name != watch.model or file.retrain or file.privacy.secure:
        raise ConfigError(f"training: expected a job of `baseline` named {watch.model}, without secure aggregation")
    pin_versions(file, method, core.models)


def _goes_on(core: Core, earlier: SourceWatch, wanted: SourceWatch) -> bool:
    """Whether the request means the earlier watch. Only one that is stopped, or has no model, can be replaced."""
    data = earlier.training["data"]
    is_same = earlier.source == wanted.source and all(
        data.get(key, []) == value for key, value in wanted.training["data"].items() if value or key == "conditions"
    )
    is_same &= not (earlier.phase == "serving" and not core.models.versions(earlier.model))
    if is_same or earlier.stopped_at is not None:
        return is_same
    if earlier.phase == "serving":
        raise Refused(
            f"{earlier.model} watches {earlier.source} with other keys. To begin anew and lose what it has learned, "
            f"first run `fogctl watch {earlier.model} --stop`; or choose another name with --name"
        )
    stop(core, wanted.started_at, earlier)
    return False


def _merged(earlier: dict[str, Any], wanted: dict[str, Any]) -> dict[str, Any]:
    """An option that is left out stays as it was."""
    method = earlier["method"] | {key: value for key, value in wanted["method"].items() if value is not None}
    selects_all = msgspec.convert(wanted.get("nodes", {}), Nodes).select == NodeSelector()
    return {**wanted, "method": method, "nodes": (earlier if selects_all else wanted).get("nodes", {})}


def _continue(core: Core, now: float, watch: SourceWatch, request: StartWatch) -> None:
    table, serving = core.alarms.watches, _merged(watch.serving, request.serving)
    if serving != watch.serving and watch.job:
        stop(core, now, watch)
    paused_s = now - (now if watch.stopped_at is None else watch.stopped_at)
    for each in table.periods.get(watch.model, {}).values():
        if each.ended_at is None:
            until = each.period.since + request.learning_s if request.learning_s else each.period.until + paused_s
            each.period = replace(each.period, until=until)
            table.save(each)
    if watch.stopped_at is not None:
        watch.stopped_at, watch.failure, watch.attempt, watch.starts = None, "", 0, watch.starts + 1
    watch.serving, watch.notify_provisional = serving, request.notify_provisional
    watch.learning_s = request.learning_s or watch.learning_s
    table.save(watch)
    step_watch(core, now, watch)
    core.alarms.ask_nodes(now)
