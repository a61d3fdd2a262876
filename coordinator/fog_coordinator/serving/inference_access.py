"""Operators as ingress peers of the jobs that serve. A user enters a job's table once, whatever the number of its sessions and requests. Pure."""

from __future__ import annotations

from collections.abc import Iterator
from itertools import islice
from typing import Final

from fog_common.errors import ConfigError, Refused
from fog_common.identity.interfaces import Holder
from fog_common.wire.api.inference import InferenceRoute, InferenceTarget
from fog_common.wire.api.models import split_reference
from fog_common.wire.api.requests import OpenInference
from fog_common.wire.api.states import PAUSED
from fog_common.wire.text import printable
from fog_common.wire.topics import SESSION_MARK
from fog_coordinator.fleet.fleet_state import FleetState
from fog_coordinator.security.operators import Operators
from fog_coordinator.security.signed_requests import REMEDY
from fog_coordinator.state.jobs.job import Job
from fog_coordinator.state.jobs.serving_reports import serving_state

USERS: Final = 100
"""Ingress peers of a job; a further one replaces the first, which is admitted again when it asks."""
TARGETS: Final = 32
"""Tasks that one reply names."""


class Ingress:
    """Admits an operator to a serving job, and tells it which tasks to send inference requests to."""

    def __init__(self, fleet_state: FleetState, operators: Operators) -> None:
        """Users that are no operators any more leave the tables with the next view."""
        self._fleet_state, self._operators = fleet_state, operators
        for entry in fleet_state.book.live:
            entry.job.ingress = self._allowed(entry.job)

    def open(self, now: float, user: str, question: OpenInference, holder: Holder | None = None) -> InferenceRoute:
        """Let the user ask the tasks that serve a model. holder: of the certificate with which the user has signed the question.

        ConfigError if no job serves it (on that node), Refused if all are paused, or one is sealed and there is no holder.
        """
        model, _ = split_reference(question.model)
        number = self._fleet_state.models.resolve(question.model).number if ":" in question.model else 0
        jobs = self._jobs(model, number, question.node)
        if SESSION_MARK in user or len(user) > 64 or any(job.seat(user) for job in jobs):
            raise Refused(f"user {printable(user, 80)!r} cannot send requests to nodes; use a name of a-z, 0-9 and '-' that no task has")
        if holder is None and (sealed := next((job for job in jobs if job.sealed), None)) is not None:
            raise Refused(f"job {sealed.id} is sealed, and a request needs the operator's certificate: {REMEDY.format(user=printable(user))}")
        keys = self._fleet_state.desk.keys
        for job in jobs:
            if job.under_way and job.seats and user not in job.ingress_told:
                self._admit(now, job, user)
        servings = [job.serving for job in jobs if job.serving is not None]
        return InferenceRoute(
            model=model,
            version=number or (servings[0].active.version if servings else 0),
            signatures={each.version: each.export.signature for serving in servings for each in serving.held},
            targets=tuple(islice((each for job in jobs if user in job.ingress_told for each in self._targets(job, number, question.node)), TARGETS)),
            jobs=tuple(job.id for job in jobs),
            keys={name: keys.of_user(job, holder) for job in jobs if holder is not None and (name := keys.name_of(job))},
        )

    def _jobs(self, model: str, number: int, node: str) -> list[Job]:
        """number: 0 = any version. node: '' = any."""
        serving, wanted = [entry.job for entry in self._fleet_state.book.live if entry.job.serves], f"{model}:{number}" if number else model
        jobs = [job for job in serving if any(name == model and number in (0, version) for name, version in _running(job))]
        if not jobs:
            served = ", ".join(sorted({f"{name}:{version}" for job in serving for name, version in _running(job)}))
            advice = (
                f"`fogctl rollout {wanted}` changes the version" if self._fleet_state.book.serving(model) else f"`fogctl serve {wanted}` starts one"
            )
            raise ConfigError(f"no job serves {wanted}{f', only {served}' if served else ''}; {advice}")
        if not (running := [job for job in jobs if job.state != PAUSED]):
            raise Refused(f"{jobs[0].id}, which serves {wanted}, is paused; see `fogctl job resume`")
        if node and not (running := [job for job in running if job.seating.on(node) or not job.seats]):
            raise ConfigError(f"node {node[:80]!r} does not serve {wanted}; `fogctl job status {jobs[0].id}` lists those that do")
        return running

    def _allowed(self, job: Job) -> dict[str, tuple[str, ...]]:
        return {user: roles for user, roles in job.ingress.items() if not self._operators.refusal(user, OpenInference.verb, OpenInference.needs)}

    def _admit(self, now: float, job: Job, user: str) -> None:
        roles = tuple(role.name for role in self._fleet_state.book[job.id].method.roles if role.bound == "slot")
        job.ingress = dict([*self._allowed(job).items(), (user, roles)][-USERS:])
        job.ingress_told, job.ingress_view = dict(job.ingress), job.view + 1
        self._fleet_state.raise_view(now, job, f"operator {printable(user)} may send requests")

    def _targets(self, job: Job, number: int, only: str) -> Iterator[InferenceTarget]:
        for seat in job.seating.on(only) if only else job.seats:
            node = self._fleet_state.registry.get(seat.node)
            state = serving_state(job, node)
            if seat.slot < 0 or node is None or state is None or node.workers[job.id].view < job.ingress_view:
                continue
            if number in state.loaded if number else state.answering:
                facts = node.profile
                yield InferenceTarget(
                    job=job.id,
                    task=seat.task,
                    node=seat.node,
                    site=facts.site,
                    tier=facts.tier,
                    incarnation=seat.incarnation,
                    payload_bytes=facts.payload_bytes,
                    key=self._fleet_state.desk.keys.name_of(job),
                )


def _running(job: Job) -> set[tuple[str, int]]:
    """As Job.model_versions, without the way back, which no node has loaded."""
    if job.serving is None or job.serving.rollout is None:
        return job.model_versions()
    return {(job.serving.model, number) for number in job.serving.rollout.running()}
