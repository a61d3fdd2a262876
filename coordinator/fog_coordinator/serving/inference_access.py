"""Lets operators send inference requests directly to the nodes of serving jobs. Does no I/O.

The tasks that take requests have a slot, a number from 0 up. They accept requests only from the users in the job's
`ingress` table, which maps each user to the roles that it may address. A user is added once, however many sessions and
requests it has.
"""

from __future__ import annotations

from collections.abc import Iterator
from itertools import islice
from typing import Final

from fog_common.errors import ConfigError, Refused
from fog_common.identity.interfaces import CertificateHolder
from fog_common.wire.api.inference import InferenceRoute, InferenceTarget
from fog_common.wire.api.models import split_reference
from fog_common.wire.api.requests import OpenInference
from fog_common.wire.api.states import PAUSED
from fog_common.wire.text import format_list, printable
from fog_common.wire.topics import SESSION_SEPARATOR
from fog_coordinator.fleet.fleet_state import FleetState
from fog_coordinator.security.operators import Operators
from fog_coordinator.security.signed_requests import REMEDY
from fog_coordinator.state.jobs.job import Job
from fog_coordinator.state.jobs.serving_reports import serving_state

MAX_USERS: Final = 100
"""The size limit of a job's ingress table. One more user evicts the oldest, who is admitted again when it next asks."""
MAX_TARGETS: Final = 32


class InferenceAccess:
    """Admits an operator to a serving job, and tells it which tasks to send inference requests to."""

    def __init__(self, fleet_state: FleetState, operators: Operators) -> None:
        """Remove the users who are no longer operators. The nodes learn of that with the job's next view."""
        self._fleet_state = fleet_state
        self._operators = operators
        for entry in fleet_state.job_table.live:  # the jobs that have not ended
            entry.job.ingress = self._allowed_users(entry.job)

    def open_route(
        self, now: float, user: str, request: OpenInference, certificate_holder: CertificateHolder | None = None
    ) -> InferenceRoute:
        """Admit the user to the jobs that serve a model, and return the tasks to which it can send requests.

        Args:
            request: Names the model, and optionally a version and a node.
            certificate_holder: The holder of the certificate with which the user signed the request, if any.

        Raises:
            ConfigError: No job serves the model, or none does on the requested node.
            Refused: All its jobs are paused, the user's name is unusable, or a job is sealed (end-to-end encrypted) and
                there is no certificate.
        """
        model, _ = split_reference(request.model)
        version_number = self._fleet_state.models.resolve(request.model).number if ":" in request.model else 0
        jobs = self._jobs_serving(model, version_number, request.node)
        # A client's name is the user, the separator and a session id, and must not be mistaken for a task's name.
        if SESSION_SEPARATOR in user or len(user) > 64 or any(job.assignment_of(user) for job in jobs):
            raise Refused(
                f"user {printable(user, 80)!r} cannot send requests to nodes; "
                "use a name of a-z, 0-9 and '-' that no task has"
            )
        sealed_job = next((job for job in jobs if job.sealed), None)
        if certificate_holder is None and sealed_job is not None:
            raise Refused(
                f"job {sealed_job.id} is sealed, and a request needs the operator's certificate: "
                f"{REMEDY.format(user=printable(user))}"
            )
        job_keys = self._fleet_state.desired_state.job_keys
        for job in jobs:
            # `published_ingress` is the ingress table of the current view.
            if job.is_in_progress and job.assignments and user not in job.published_ingress:
                self._admit_user(now, job, user)
        serving_states = [job.serving for job in jobs if job.serving is not None]
        targets = (
            target
            for job in jobs
            if user in job.published_ingress
            for target in self._targets(job, version_number, request.node)
        )
        return InferenceRoute(
            model=model,
            version=version_number or (serving_states[0].active.version if serving_states else 0),
            # The inputs and outputs of each version that may answer.
            signatures={
                served.version: served.export.signature for serving in serving_states for served in serving.all_versions
            },
            targets=tuple(islice(targets, MAX_TARGETS)),
            jobs=tuple(job.id for job in jobs),
            # For each sealed job, the key with which this user encrypts requests, by the id of the job's key.
            keys={
                name: job_keys.ingress_key(job, certificate_holder)
                for job in jobs
                if certificate_holder is not None and (name := job_keys.key_name(job))
            },
        )

    def remove_revoked(self, now: float) -> None:
        """Take revoked operators out of all ingress tables. Nodes then drop their requests despite their keys."""
        revoked = self._fleet_state.revocations.revoked_operators
        if not revoked:
            return
        for job in self._fleet_state.job_table.live_jobs:
            job.ingress = {user: roles for user, roles in job.ingress.items() if user not in revoked}
            names = [user for user in job.published_ingress if user in revoked]
            if names and job.is_in_progress and job.assignments:
                self._publish_ingress(now, job, f"the nodes refuse the revoked operator {format_list(names)}")

    def nodes_with_old_ingress(self) -> tuple[tuple[str, ...], tuple[str, ...]]:
        """Return the online nodes, and the offline ones, that may be serving with an earlier ingress table."""
        online, offline = set(), set()
        for job in (job for job in self._fleet_state.job_table.placed_jobs if job.serves):
            # A node that is away may have left the job's table, and still serves what it has stored.
            for node in self._fleet_state.node_table.known({*job.roster, *job.participants()}):
                if node.revoked:
                    continue
                if not node.online:
                    offline.add(node.node)
                elif job.id in node.workers and 0 < node.workers[job.id].view < job.ingress_view:
                    online.add(node.node)
        return tuple(sorted(online)), tuple(sorted(offline))

    def _jobs_serving(self, model: str, version_number: int, node: str) -> list[Job]:
        """Return the unpaused jobs that serve the model. Version 0 and an empty `node` each match any."""
        serving_jobs = [job for job in self._fleet_state.job_table.live_jobs if job.serves]
        reference = f"{model}:{version_number}" if version_number else model
        jobs = [
            job
            for job in serving_jobs
            if any(name == model and version_number in (0, version) for name, version in _running_versions(job))
        ]
        if not jobs:
            served = ", ".join(
                sorted({f"{name}:{version}" for job in serving_jobs for name, version in _running_versions(job)})
            )
            if self._fleet_state.job_table.serving_entry(model):
                advice = f"`fogctl rollout {reference}` changes the version"
            else:
                advice = f"`fogctl serve {reference}` starts one"
            alternatives = f", only {served}" if served else ""
            raise ConfigError(f"no job serves {reference}{alternatives}; {advice}")
        running = [job for job in jobs if job.state != PAUSED]
        if not running:
            raise Refused(f"{jobs[0].id}, which serves {reference}, is paused; see `fogctl job resume`")
        if node:
            running = [job for job in running if job.assignment_index.on_node(node) or not job.assignments]
            if not running:
                raise ConfigError(
                    f"node {node[:80]!r} does not serve {reference}; "
                    f"`fogctl job status {jobs[0].id}` lists those that do"
                )
        return running

    def _allowed_users(self, job: Job) -> dict[str, tuple[str, ...]]:
        return {
            user: roles
            for user, roles in job.ingress.items()
            if not self._operators.refusal(user, OpenInference.command, OpenInference.required_role)
        }

    def _admit_user(self, now: float, job: Job, user: str) -> None:
        roles = tuple(self._fleet_state.job_table[job.id].method.role_names("slot"))
        job.ingress = dict([*self._allowed_users(job).items(), (user, roles)][-MAX_USERS:])
        self._publish_ingress(now, job, f"operator {printable(user)} may send requests")

    def _publish_ingress(self, now: float, job: Job, text: str) -> None:
        job.published_ingress = dict(job.ingress)
        job.ingress_view = job.view + 1
        self._fleet_state.raise_view(now, job, text)

    def _targets(self, job: Job, version_number: int, only_node: str) -> Iterator[InferenceTarget]:
        """Yield the tasks that have the version loaded and already know the job's latest ingress table."""
        for assignment in job.assignment_index.on_node(only_node) if only_node else job.assignments:
            node = self._fleet_state.node_table.get(assignment.node)
            state = serving_state(job, node)
            if assignment.slot < 0 or node is None or state is None or node.workers[job.id].view < job.ingress_view:
                continue
            has_version = version_number in state.loaded_versions if version_number else bool(state.active_version)
            if has_version:
                profile = node.profile
                yield InferenceTarget(
                    job=job.id,
                    task=assignment.task,
                    node=assignment.node,
                    site=profile.site,
                    tier=profile.tier,
                    incarnation=assignment.incarnation,  # tells the starts of a worker apart
                    payload_bytes=profile.payload_bytes,  # the longest message that the node's broker passes on
                    key=self._fleet_state.desired_state.job_keys.key_name(job),
                )


def _running_versions(job: Job) -> set[tuple[str, int]]:
    """Return `Job.model_versions` without the version that is kept only for a rollback, which no node has loaded."""
    if job.serving is None or job.serving.rollout is None:
        return job.model_versions()
    return {(job.serving.model, version_number) for version_number in job.serving.rollout.running_versions()}
