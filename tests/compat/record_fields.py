"""Record every field that a released commit can store in its journal, its checkpoints and its stores, with its type.

    PYTHONPATH=tests python -m compat.record_fields VERSION COMMIT

A recorded fleet holds only the fields that were in use when it was killed. This list, stores/fields-COMMIT.txt.xz, also
has those of rare states.
"""

import lzma
import sys
from pathlib import Path
from typing import get_type_hints

from msgspec import convert, inspect

from fog_agent.daemon.recording.store import Recording
from fog_agent.shared.alarm_clock import AlarmClock
from fog_agent.shared.alarm_policy import AlarmPolicy
from fog_agent.shared.lesson_store import Entry, PeriodState
from fog_agent.sources.sensor.store import _Stored as StoredWindows
from fog_agent.worker.alarms.evidence import KeptEvidence
from fog_agent.worker.alarms.traces import Trace
from fog_common.runtime.checkpoints.record import CheckpointRecord
from fog_common.wire.control.messages import DesiredJob
from fog_common.wire.serving.alarms import Episode, WatchSettings
from fog_coordinator.registry.version_records import VersionRecord
from fog_coordinator.restart.unreadable_rows import DECODERS
from fog_learning.core.registry import METHODS, method_of
from fog_learning.job.sections import JobFile
from fog_learning.models.baseline import FleetBaselines
from fog_learning.models.photo_baseline import PhotoBaselines
from fog_learning.sums.baseline.teaching.samples import AlarmSample
from support.releases import PastRelease

STORES = Path(__file__).resolve().parent / "stores"
VARIANTS = {
    "async": {"rounds": {"mode": "async", "buffer": 2}},
    "secure": {"privacy": {"secure_aggregation": True}},
    "compressed": {"compression": {"up": {"topk": 0.5}}},
}
"""The sections of a job with which a method has other machines or messages."""
STORED_BESIDE = {
    "node/assignment": DesiredJob,
    "node/recording": Recording,
    "node/windows": StoredWindows,
    "alarms/clock": AlarmClock,
    "alarms/policy": AlarmPolicy,
    "alarms/settings": WatchSettings,
    "alarms/episodes": Episode,
    "alarms/evidence": KeptEvidence,
    "alarms/history": Trace,
    "lessons/entries": Entry,
    "lessons/samples": AlarmSample,
    "lessons/periods": PeriodState,
    "result/baselines": FleetBaselines,
    "result/photo_baselines": PhotoBaselines,
}
"""What nodes and results hold besides checkpoints. The lists have these from 0.4.0 on."""


def stored_types():
    yield "checkpoint", CheckpointRecord
    yield "journal/versions", VersionRecord
    yield from STORED_BESIDE.items()
    for table, decode in DECODERS.items():
        yield (
            f"journal/{table}",
            decode.__self__.type if hasattr(decode, "__self__") else get_type_hints(decode)["return"],
        )
    methods = dict(METHODS)
    for name, sections in VARIANTS.items():
        for method in ("fedavg", "fog", "gossip"):
            job = convert({"name": "job", "method": {"name": method}, "model": {"name": "mlp"}, **sections}, JobFile)
            methods[f"{method}-{name}"] = method_of(job)
    for name, method in methods.items():
        yield from ((f"{name}/{role.name}", role.machine) for role in method.roles)
        yield from ((f"{name}/message", message) for message in method.messages)  # checkpoints hold the unsent ones


def lines_of(kind, path, parents=()):
    """Yield a line for each value that can lie in a type. It has only stored names, so classes may be renamed."""
    if hasattr(kind, "fields"):
        path += f"<{kind.tag}>" if getattr(kind, "tag", None) else ""
        yield path
        is_array = isinstance(kind, inspect.NamedTupleType) or getattr(kind, "array_like", False)
        for index, field in enumerate(() if kind.cls in parents else kind.fields):
            yield from lines_of(field.type, f"{path}.{index if is_array else field.encode_name}", (*parents, kind.cls))
    elif isinstance(kind, inspect.LiteralType):
        yield from (f"{path} {value!r}" for value in kind.values)
    elif parts := parts_of(kind):
        for step, part in parts:
            yield from lines_of(part, path + step, parents)
    else:
        yield f"{path} {type(kind).__name__}"


def parts_of(kind):
    match kind:
        case inspect.Metadata():
            return [("", kind.type)]
        case inspect.UnionType():
            return [("", member) for member in kind.types]
        case inspect.CollectionType():
            return [("[]", kind.item_type)]
        case inspect.TupleType():
            return [(f".{index}", item) for index, item in enumerate(kind.item_types)]
        case inspect.DictType():
            return [("{key}", kind.key_type), ("{}", kind.value_type)]
    return []


def stored_fields():
    paths, types = zip(*stored_types(), strict=True)
    kinds = inspect.multi_type_info(types)
    return {line for path, kind in zip(paths, kinds, strict=True) for line in lines_of(kind, path)}


def record(name):
    with lzma.open(STORES / f"fields-{name}.txt.xz", "xt") as file:
        file.write("\n".join(sorted(stored_fields())) + "\n")


if __name__ == "__main__":
    release = PastRelease(*sys.argv[1:])
    release.run(f"from compat.record_fields import record; record({release.commit!r})")
