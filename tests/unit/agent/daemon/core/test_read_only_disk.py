"""What an agent runs and announces while its disk is read-only."""

from __future__ import annotations

from msgspec.structs import replace

from fog_agent.daemon.assignments import StoredAssignments
from fog_agent.daemon.effects import SaveIncarnation, StartWorker, StopWorker
from fog_common.files.store import stored_file
from fog_common.wire.serving.deployment import Deployment, Export, Release
from support.agent_core import COORDINATOR, PROFILE, desired_job, desired_state, new_core, next_heartbeat
from support.serving import SIGNATURE

DEPLOYMENT = Deployment("m", Release(1, Export("float32", stored_file(b"m"), SIGNATURE)))
KNOWN, NEW = (replace(desired_job(name), deployment=DEPLOYMENT) for name in ("known", "new"))


def jobs_in(effects, kind):
    return [effect.job for effect in effects if isinstance(effect, kind)]


def test_only_a_model_that_was_served_here_starts_and_the_rest_once_the_disk_is_mended():
    core = new_core(incarnations={"known": 1})
    core.on_read_only_disk("it is read-only", 1.0)
    core.on_start(StoredAssignments((KNOWN,)), 1.0)
    core.on_message(desired_state(1, KNOWN, NEW, desired_job("training")), COORDINATOR, 2.0)
    effects = core.take_effects()
    assert jobs_in(effects, StartWorker) == ["known"]
    assert [effect.required for effect in effects if isinstance(effect, SaveIncarnation)] == [False]
    refusals = {each.job: each.problems for each in next_heartbeat(core, 9.0).workers if each.phase == "refused"}
    assert refusals == dict.fromkeys(("new", "training"), ("its disk is read-only; replace it",))
    core.on_read_only_disk(None, 10.0)
    assert jobs_in(core.take_effects(), StartWorker) == ["new", "training"] and core.profile == PROFILE


def test_a_disk_that_turns_read_only_stops_only_training_and_gives_one_warning():
    core = new_core()
    core.on_message(desired_state(1, KNOWN, desired_job("training")), COORDINATOR, 2.0)
    core.on_stored("known", "Read-only file system", 3.0)
    assert core.has_write_failed
    core.on_read_only_disk("it is read-only", 3.0)
    core.on_warning("alarms known", "its alarms cannot be stored", 4.0)
    core.on_profile(PROFILE)
    assert jobs_in(core.take_effects(), StopWorker) == ["training"]
    assert core.profile.has_read_only_disk and core.profile.warnings == ("it is read-only",)
