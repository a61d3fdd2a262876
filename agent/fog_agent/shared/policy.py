"""The node owner's policy: which jobs may run here, who may receive its data, and what resources jobs may use.

The agent enforces it on top of the coordinator's decisions. It checks each DesiredJob, in which the coordinator sends
the job file (`spec`) and the placement, a table of the job's tasks and the nodes that run them. An example:

    policy:
      operators: [ada]                       # whose jobs
      jobs: [gait-*]                         # by name
      methods: [NAME, …]                     # by learning method
      rows_to: {sites: [hall-2]}             # who may get rows of this node …
      rows_from: {nodes: [pi-1, pi-2]}       # … and whose rows may come here, for a job that shares them
      activations_to: {nodes: [cloud-1]}     # who may get activations of its requests (default: rows_to)
      datasets: {gait: {rows_to: {}}}        # the same for one data set
      withhold: [class_counts, rating]       # statistics that stay here; `rating` means evaluation metrics
      secure_aggregation: true               # it trains only in such jobs
      privacy_budgets: {gait: {epsilon: 8}}  # what all jobs together may spend of a data set
      record: {sources: [pump]}              # the cameras and sensors that operators may record
      day: {bytes: 2e9, hours: 8}
      month: {bytes: 5e8}                    # all that its link carries for foglearn
      max_kbit: 500                          # the rate limit for training and downloads
      modules: {keys: [ssh-ed25519 AAAA…]}   # whose shipped code may run here

A key that is left out allows everything, except `capture` (keeping inference requests), `record` and `modules`. Only
`modules`, a privacy budget, and `capture.labellers` on a node with a certificate also protect against a dishonest
coordinator, because the names of operators and sites, and the placements, all come from the coordinator.
"""

from __future__ import annotations

from collections.abc import Collection, Iterable
from fnmatch import fnmatchcase
from typing import Annotated, Any, Final

import msgspec
from msgspec import Meta
from msgspec.structs import replace

from fog_agent.shared.alarm_policy import AlarmPolicy
from fog_agent.shared.capture_config import CapturePolicy
from fog_agent.shared.frozen_base import unneeded_base_digest
from fog_agent.shared.module_trust import ModuleTrust
from fog_agent.shared.record_policy import RecordPolicy
from fog_agent.shared.traffic_budget import MonthLimits
from fog_agent.shared.training_policy import TrainingPolicy
from fog_common.errors import ConfigError
from fog_common.ids import Id
from fog_common.privacy.budget import PrivacyBudget
from fog_common.wire.control.messages import DesiredJob
from fog_common.wire.control.peers import model_groups_on
from fog_common.wire.data.consent import (
    RowPolicies,
    RowPolicy,
    RowTerms,
    SharingNode,
    Statistic,
    request_refusal,
    row_refusal,
)
from fog_common.wire.files.modules import pinned_modules
from fog_common.wire.files.projects import STRATEGY_NOT_ALLOWED, job_projects
from fog_common.wire.text import printable
from fog_common.wire.types import PositiveRatio, StrictStruct

JobNamePattern = Annotated[
    str, Meta(pattern=r"^[a-z0-9*-]{1,32}\Z", description="a job name, in which * matches any characters")
]
PositiveLimit = Annotated[float, Meta(gt=0, le=1e18)]
CONFIG_HINT: Final = "policy in its agent's configuration"
_BYTES_PER_KBIT: Final = 125.0
_NO_CUT: Final[tuple[object, ...]] = (None, "none", (), [])


class DayLimits(StrictStruct):
    """Limits on what the workers of this node may use in 24 hours."""

    bytes: PositiveLimit | None = None
    """The payload in bytes that the workers may send and receive, including the files that are fetched for them."""
    joules: PositiveLimit | None = None
    """The energy in joules that the node may use while a worker runs. It needs an energy sensor or model."""
    hours: Annotated[float, Meta(gt=0, le=24)] | None = None
    """The hours during which a worker may run."""


class SecureAggregationPolicy(StrictStruct):
    max_row_share: PositiveRatio | None = None
    """The largest share of the training rows behind a secure sum that may come from this node, such as 0.5. A sum
    hardly hides an update with a larger share. The node sends no update if the share could exceed this after the
    drop-outs that its group allows.
    """


class Policy(RowPolicies, kw_only=True):
    """The section `policy` of the agent's configuration."""

    operators: tuple[Id, ...] | None = None
    """The users whose jobs may run here."""
    jobs: tuple[JobNamePattern, ...] | None = None
    """The names of the jobs that may run here, in which `*` matches any characters. `fogctl data stats` counts as
    a job named `stats`.
    """
    methods: tuple[str, ...] | None = None
    """The learning methods that may run here. `fogctl data stats` counts as the method `stats`."""
    withhold: tuple[Statistic, ...] = ()
    """What the node keeps to itself. `class_counts` withholds the number of samples in each class, and the confusion
    counts of a federated evaluation. The node then helps to fit a `ridge` classifier only with secure aggregation, and
    adds nothing to a detector's mAP.
    `rating` withholds the model's metrics on the node's held-out data (with
    `evaluation.where: federated` under `fedavg`, `fog`, `gossip`, `fcddt`, `centralized` or `network_aware`), so the
    job's metrics come from the other nodes. `own_model` withholds the node's personalised model, which is written to
    `models` in the state folder instead, and its machines' own baselines, so they get the fleet's.
    `data_stats` withholds everything that `fogctl data stats` asks for. `drift`
    switches the measurement of drift off. With `drift` or `class_counts`, the node does not report which classes a
    served model answers with. `rating` also covers a served model's accuracy, and the comparison of two versions on
    labelled rows during a rollout.

    The number of samples, the class names, the training loss and the updates still leave the node, and an update can
    reveal which classes it was trained on.
    """
    day: DayLimits = DayLimits()
    """Limits on what the workers may use in 24 hours. The day begins when the first worker starts, and goes on if the
    agent restarts.

    At a limit, all workers stop and the node refuses jobs. Tasks that can move do so, rounds continue without the
    others, and a job that has not started fails. On the next day the workers resume from their last checkpoints.
    """
    month: MonthLimits = MonthLimits()
    """A limit on all bytes of the node in a month. The count survives restarts. At the limit, training and downloads
    stop until the next month, while serving and heartbeats go on.
    """
    max_kbit: Annotated[float, Meta(ge=16, le=1e9)] | None = None
    """The rate in kbit/s that training and downloads may use in each direction, all together. Heartbeats and serving
    are not limited.
    """
    logs: bool | None = None
    """Whether operators may read the log of this agent (`fogctl node logs`) and those of its workers
    (`fogctl job logs --node`), which can contain values from the node's data. By default they may, unless the node has
    a privacy budget or the worker's job has `privacy.dp`.
    """
    modules: ModuleTrust = ModuleTrust()
    """The code that is shipped with jobs (project folders and model modules) and may run here. Nothing is trusted by
    default. Trusted code runs with all the rights of the worker.
    """
    secure_aggregation: bool | SecureAggregationPolicy = False
    """If `true`, the node trains only in jobs with `privacy.secure_aggregation`. Give a section instead to also set
    `max_row_share`.
    """
    privacy_budgets: dict[str, PrivacyBudget] = {}  # noqa: RUF012 - msgspec copies it
    """Maps the name of a data set to the ε that all jobs together may spend of it, as in `{gait: {epsilon: 8}}`. The
    node then uses this data set only to train and evaluate with `privacy.dp` per row, reports no statistics of it, and
    runs no Learner (a user's training code) without `privacy.dp`. A budget needs a ledger of the ε spent so far, which
    `fog-agent ledger --create` begins. The budget of a source is shared by all data sets that are recorded from it.
    """
    capture: CapturePolicy = CapturePolicy()
    """The requests that this node may keep, so that they can be labelled and trained on here. Nothing is kept by
    default.
    """
    record: RecordPolicy = RecordPolicy()
    """The cameras and sensors that operators may record into data sets on this node. None may be by default."""
    alarms: AlarmPolicy | None = None
    """Lets the coordinator know each machine's name or id, its state, its score and its alarms, with the names of the
    quantities or classes that caused them. With `null`, the machines show as withheld.
    """
    training: TrainingPolicy = TrainingPolicy()
    """When training on this node pauses or slows down. Serving goes on."""

    def refusal(self, node: str, desired: DesiredJob) -> str | None:
        """Return the first reason why the job may not run on this node as it is placed now, or None if it may."""
        method_name = _section(desired.spec, "method").get("name")
        return (
            self._name_refusal(desired.user, desired.job, method_name)
            or self._module_refusal(node, desired)
            or self._chain_refusal(node, desired)
            or self._split_source_refusal(node, desired)
            or self._privacy_refusal(node, desired)
            or self._row_refusal(node, desired)
        )

    def stats_refusal(self, user: str, data: str = "") -> str | None:
        """Return why the user may not query statistics of the data set `data`, or None if the query is allowed.

        The query counts as a job whose name and method are both `stats`.
        """
        if data in self.privacy_budgets:
            return f"data set {data} has a privacy budget, and statistics would get no noise ({CONFIG_HINT})"
        if "data_stats" in self.withhold:
            return f"this node withholds data_stats ({CONFIG_HINT})"
        return self._name_refusal(user, "stats", "stats")

    def labeller_refusal(self, user: str) -> str | None:
        """Return why the user may not see or label this node's examples, nor see its events, or None if the user may.

        Any privacy budget forbids it, since a captured example may be of the data that the budget protects.
        """
        if self.privacy_budgets:
            return (
                f"it has a privacy budget for {_format_names(self.privacy_budgets)}, so no example or event leaves "
                "it; label on its own page (`fogctl docs label`)"
            )
        if user not in self.capture.labellers:
            name = printable(user or "unknown", 64)
            return (
                f"it does not show its data to {name}; add `{name}` to `policy.capture.labellers` in its agent.yaml "
                "and restart its agent"
            )
        return None

    def operator_refusal(self, user: str) -> str | None:
        """Return why the node does nothing for this user, or None if it may."""
        if self.operators is None or user in self.operators:
            return None
        return (
            f"this node accepts no jobs from {printable(user or 'unknown', 64)} (operators: "
            f"{_format_names(self.operators)}; {CONFIG_HINT})"
        )

    def _name_refusal(self, user: str, job: str, method: object) -> str | None:
        if reason := self.operator_refusal(user):
            return reason
        if self.jobs is not None and not any(fnmatchcase(job, pattern) for pattern in self.jobs):
            return f"this node accepts only jobs named {_format_names(self.jobs)} ({CONFIG_HINT})"
        if self.methods is not None and method not in self.methods:
            return f"this node accepts only jobs with the methods {_format_names(self.methods)} ({CONFIG_HINT})"
        return None

    def _module_refusal(self, node: str, desired: DesiredJob) -> str | None:
        """Return why the shipped code that this node's tasks need is not trusted, or None if it is.

        Signatures are verified later, by the worker. A model group is a set of nodes that train one architecture.
        """
        try:
            modules = pinned_modules(desired.spec)
            projects = job_projects(desired.spec)
        except ConfigError as error:
            return str(error)
        for section, code in projects.items():
            project = code.shipped if code.is_needed_by(roles_on(desired, node)) else None
            if project is not None and (reason := self.modules.project_refusal(project, verify=False)):
                return f"{STRATEGY_NOT_ALLOWED}: {reason}" if section == "strategy" else reason
        for group in model_groups_on(desired.placement.tasks, node):
            if group in modules and (reason := self.modules.refusal(modules[group], verify=False)):
                return reason
        return None

    def _split_source_refusal(self, node: str, desired: DesiredJob) -> str | None:
        """Return why a split model may not read this node's sources, or None. A helper ("segment") reads none."""
        if desired.deployment is None or not roles_on(desired, node) - {"segment"}:
            return None
        method = _section(desired.spec, "method")
        has_split_release = any(release.split is not None for release in desired.deployment.releases)
        sources = method.get("sources")
        if not (isinstance(sources, list | tuple) and (has_split_release or method.get("cut") not in _NO_CUT)):
            return None
        source = next((name for name in self.privacy_budgets if name in sources), None)
        if source is None:
            return None
        return (
            f"source {source} has a privacy budget ({CONFIG_HINT}), and a split model would send its inputs to "
            "other nodes; serve the model without method.cut"
        )

    def _privacy_refusal(self, node: str, desired: DesiredJob) -> str | None:
        """Return why the job violates the node's demand for secure aggregation or a privacy budget, or None.

        Whether enough of a budget is left is checked by the worker, once it knows the number of rows.
        """
        spec = desired.spec
        tasks = [peer for peer in desired.placement.tasks if peer.node == node]
        privacy, data, model = (_section(spec, name) for name in ("privacy", "data", "model"))
        # A job with `model.registry` serves or exports a stored model. A task has training data if its slot, the number
        # of its part of the data, is not negative.
        trains = "registry" not in model and any(peer.slot >= 0 for peer in tasks)
        if self.secure_aggregation and trains and privacy.get("secure_aggregation", False) is False:
            return (
                "this node trains only with secure aggregation; add `privacy: {secure_aggregation: "
                f"true}}` to the job ({CONFIG_HINT})"
            )
        if "class_counts" in self.withhold and trains and _sums_classes(spec) and not privacy.get("secure_aggregation"):
            return (
                f"this node withholds its class counts, which the sums of {model['name']} would show; "
                f"add `privacy: {{secure_aggregation: true}}` to the job ({CONFIG_HINT})"
            )
        if not self.privacy_budgets or desired.deployment is not None:  # only a serving job has a deployment
            return None
        main_dataset = data.get("name", "digits")
        dataset_names = named_datasets(spec)
        # A Learner is a user's training code. `card` describes a stored model, which may have been trained by one.
        runs_learner = "learner" in spec or _section(model, "card").get("learner")
        # `retrain` continues the training of an earlier version, for which captured inference requests can be used.
        if trains and "retrain" in spec and not runs_learner and main_dataset not in self.privacy_budgets:
            return (
                "captured examples count against a privacy budget here; "
                f"set data.name to one of {_format_names(self.privacy_budgets)} ({CONFIG_HINT})"
            )
        # A Learner could read any data set, so every budget applies to it.
        budgeted_dataset = next((name for name in self.privacy_budgets if runs_learner or name in dataset_names), None)
        if budgeted_dataset is None:
            return None
        evaluation = _section(spec, "evaluation")
        # "rater" is the role of a task that evaluates the model. By default the root, which aggregates, does that.
        evaluates = any(
            peer.role == "rater" or (peer.task == desired.placement.root and evaluation.get("by", "root") == "root")
            for peer in tasks
        )
        dp = _section(privacy, "dp")
        remedy = None
        if "registry" in model:
            remedy = "an export measures rows without noise, so choose another node"
        elif not dp or dp.get("unit", "row") != "row":
            remedy = "train with `privacy: {dp: {epsilon: …}}`, per row"
        elif not (runs_learner or data.get("local")):
            remedy = "set data.local: true, because a partition lets one row move others"
        elif evaluates and evaluation.get("where", "central") == "central":
            remedy = (
                "a central evaluation has no noise, so place it on another node, "
                "or set `evaluation: {where: federated}`"
            )
        return None if remedy is None else f"data set {budgeted_dataset} has a privacy budget ({CONFIG_HINT}); {remedy}"

    def _chain_refusal(self, node: str, desired: DesiredJob) -> str | None:
        """Return why inference requests may not follow the chains of a split model, or None if they may.

        A chain leads from the entry node, which takes a request, through hops: tasks of the role "segment" that compute
        the model's later blocks of layers. Each release has its own chains. This check is a safeguard: the coordinator
        knows the policy, and does not choose a forbidden chain.

        Only this node's own policy is checked here. So every other node gets empty terms (`RowTerms`, what a node
        agrees to), which allow everything, and all nodes are taken to have the right to see others' samples.
        """
        if desired.deployment is None or self.rows == RowPolicies():
            return None
        local_terms = self.to_sharing_terms(may_see_samples=True)
        sharing_nodes = {
            peer.task: SharingNode(peer.node, peer.site, local_terms if peer.node == node else RowTerms())
            for peer in desired.placement.tasks
        }
        hops = [
            (chain, hop, release.export.carries_inputs(hop.first_block))
            for release in desired.deployment.releases
            for chain in (release.split.chains if release.split else ())
            for hop in chain.hops
        ]
        local_entry = next(
            (peer.task for peer in desired.placement.tasks if peer.node == node and peer.role != "segment"), ""
        )
        # An entry node follows any chain that it is given, whichever entry that chain names.
        for chain, hop, is_raw in hops:
            entry = sharing_nodes.get(local_entry or chain.entry, SharingNode("", ""))
            receiver = sharing_nodes.get(hop.task, SharingNode("", ""))
            entry_policy = self.rows if entry.node == node else RowPolicies()
            if reason := request_refusal(entry, entry_policy, receiver, sends_raw_inputs=is_raw):
                return (
                    f"{'inputs' if is_raw else 'activations'} of {entry.node or chain.entry} may not go to "
                    f"{receiver.node or hop.task}: {reason}"
                )
        return None

    def _row_refusal(self, node: str, desired: DesiredJob) -> str | None:
        """Return why rows may not move between nodes as the job requires, or None if they may.

        A job that moves rows between pairs of nodes is not refused, because it skips the forbidden pairs. As in
        `_chain_refusal`, only this node's own terms are checked.
        """
        if self.rows == RowPolicies() or not _section(desired.spec, "privacy").get("share_samples"):
            return None
        from fog_learning.job.sections import Data

        data = msgspec.convert(_section(desired.spec, "data"), Data)
        if data.may_move_rows:  # between pairs of nodes with data
            return None
        local_policy = self.for_dataset(data.name)
        site_by_node = {name: site for name, (site, _) in desired.placement.places.items()}
        site_by_node |= {peer.node: peer.site for peer in desired.placement.tasks}

        def sharing_node(name: str) -> SharingNode:
            terms = local_policy.to_sharing_terms(may_see_samples=True) if name == node else RowTerms()
            return SharingNode(name, site_by_node.get(name, ""), terms)

        data_nodes = dict.fromkeys(peer.node for peer in desired.placement.tasks if peer.slot >= 0)
        for receiver in _row_receivers(desired):
            for sender in data_nodes:
                if node not in (sender, receiver):
                    continue
                # True: as far as the job is concerned, rows may go to any node.
                if reason := row_refusal(True, sharing_node(sender), sharing_node(receiver)):
                    return f"samples of {sender} may not go to {receiver}: {reason}"
        return None

    @property
    def max_bytes_per_s(self) -> float | None:
        return None if self.max_kbit is None else _BYTES_PER_KBIT * self.max_kbit

    @property
    def max_row_share(self) -> float | None:
        return None if isinstance(self.secure_aggregation, bool) else self.secure_aggregation.max_row_share

    @property
    def rows(self) -> RowPolicies:
        """The part of the policy that says with which nodes rows may be exchanged."""
        return RowPolicies(self.rows_to, self.rows_from, self.datasets, self.activations_to)

    @property
    def text(self) -> str:
        """A one-line summary of the policy for people. "Training yields" means that it may pause or slow down."""
        parts = [
            f"{name} {_format_names(value)}"
            for name in ("operators", "jobs", "methods")
            if (value := getattr(self, name)) is not None
        ]
        parts += _describe_allow_lists(self)
        for name, dataset_policy in self.datasets.items():
            parts += [f"{text} for {name}" for text in _describe_allow_lists(dataset_policy)]
        parts += [
            f"{value:g} {name} a day"
            for name in DayLimits.__struct_fields__
            if (value := getattr(self.day, name)) is not None
        ]
        if self.month.bytes:
            parts.append(f"{self.month.bytes / 1e6:g} MB a month")
        if self.max_kbit:
            parts.append(f"{self.max_kbit:g} kbit/s for training and downloads")
        if self.withhold:
            parts.append(f"withholds {_format_names(self.withhold)}")
        if self.secure_aggregation:
            parts.append("trains only with secure aggregation")
        if self.max_row_share:
            parts.append(f"at most {100 * self.max_row_share:g}% of a sum's rows")
        parts += [f"a budget of ε {budget.epsilon:g} for {name}" for name, budget in self.privacy_budgets.items()]
        if self.capture.models:
            parts.append(f"captures requests to {_format_names(self.capture.models)}")
        if self.capture.labellers:
            parts.append(f"shows examples to {_format_names(self.capture.labellers)}")
        if self.record.sources:
            parts.append(f"records {_format_names(self.record.sources)} up to {self.record.max_mb:g} MB")
        if self.alarms is not None:
            longer = " or, after a verdict, until it is erased" if self.alarms.evidence_days else ""
            parts.append(f"reports alarms, with evidence for {self.alarms.evidence_days:g} days{longer}")
        if self.training != TrainingPolicy():
            parts.append("training yields")
        if not parts:
            parts.append("all jobs of the coordinator")
        if self.modules.keys or self.modules.digests:
            parts.append(f"modules of {len(self.modules.keys)} key(s) and {len(self.modules.digests)} digest(s)")
        return "; ".join(parts)


def is_private(job: DesiredJob, budgets: Collection[str]) -> bool:
    """Return whether the job's errors and log must be free of data values when they leave the node.

    That is so if the node has any privacy `budgets` or the job uses differential privacy. A serving job is never
    private, because it reads no data set.
    """
    privacy = job.spec.get("privacy")
    return job.deployment is None and bool(budgets or (isinstance(privacy, dict) and privacy.get("dp")))


def named_datasets(spec: dict[str, Any]) -> list[str]:
    """Return the names of all data sets that a training job reads."""
    data = _section(spec, "data")
    # Each entry of a `views` section describes the features of one source, and may name its own data set.
    view_sections = [_section(section, "views") for section in (data, _section(spec, "method"))]
    names = [
        data.get("name", "digits"),
        _section(data, "public").get("name"),
        *(_section(views, source).get("data") for views in view_sections for source in views),
    ]
    return [name for name in names if isinstance(name, str)]


def roles_on(desired: DesiredJob, node: str) -> set[str]:
    return {peer.role for peer in desired.placement.tasks if peer.node == node}


def with_needed_files(desired: DesiredJob, node: str) -> DesiredJob:
    """Return the job without the projects and weights of code that no task on this node runs, or an unused base.

    The policy must already have accepted the job.
    """
    projects = job_projects(desired.spec).values()
    roles = roles_on(desired, node)
    # A file stays if any code needs it, because a Learner and a Strategy may share an archive.
    needed = {file for code in projects if code.is_needed_by(roles) for file in code.files}
    unneeded = {file for code in projects for file in code.files} - needed
    unneeded |= {file for file in desired.files if file.digest == unneeded_base_digest(desired, node)}
    if not unneeded:
        return desired
    return replace(desired, files=tuple(file for file in desired.files if file not in unneeded))


def _describe_allow_lists(policy: RowPolicy) -> list[str]:
    descriptions = []
    for name in ("rows_to", "rows_from", "activations_to"):
        if (allow_list := getattr(policy, name, None)) is not None:
            sites = [f"site {site}" for site in allow_list.sites]
            descriptions.append(f"{name} {_format_names((*sites, *allow_list.nodes))}")
    return descriptions


def _row_receivers(desired: DesiredJob) -> tuple[str, ...]:
    """Return the nodes that hold other nodes' rows if the job shares samples.

    These are the nodes of the tasks that have no training data of their own (no slot), and the holders of those tasks'
    checkpoint replicas, which the placement calls `buddies`.
    """
    placement = desired.placement
    slotless_tasks = {peer.task: peer.node for peer in placement.tasks if peer.slot < 0}
    replica_holders = [holder for task, holder in placement.buddies.items() if task in slotless_tasks]
    return tuple(dict.fromkeys([*slotless_tasks.values(), *replica_holders]))


def _sums_classes(spec: dict[str, Any]) -> bool:
    from fog_learning.job.model_traits import traits_of

    traits = traits_of(_section(spec, "model").get("name"))
    return traits.sums_by_class and spec.get("loss", "cross_entropy") == "cross_entropy"


def _section(spec: dict[str, Any], name: str) -> dict[str, Any]:
    section = spec.get(name)
    return section if isinstance(section, dict) else {}


def _format_names(names: Iterable[str]) -> str:
    return ", ".join(names) or "none"
