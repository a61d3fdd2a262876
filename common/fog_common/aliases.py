"""The one table of names that an earlier release had: modules, names in modules, and keys of files. Rows are never removed.

`fog_common.deprecation` and `fog_common.config` read it only when a name is not found. docs/reference/compatibility.md says how to add a row.
"""

from __future__ import annotations

from collections.abc import Callable
from typing import Any, Final, NamedTuple


class Kept(NamedTuple):
    """A name without an equal today, whose old behaviour is kept at `place`. instead: what new code uses."""

    place: str
    instead: str


class Gone(NamedTuple):
    """A name that cannot work any more. advice: what to do, for the ImportError."""

    advice: str


Rewrite = Callable[[Any, dict[str, Any]], dict[str, Any]]
"""(value of an old key, the rest of its section) -> today's keys with the same meaning. ValueError says why there are none."""


def _moved(old: str, new: str, names: str) -> dict[str, str]:
    """Rows for the names that went from `old` to `new`, each written as NAME or OLD_NAME:NEW_NAME."""
    return {f"{old}.{name.partition(':')[0]}": f"{new}.{name.rpartition(':')[2]}" for name in names.split()}


MODULES: Final[dict[str, str]] = {
    "fog_agent.opqueue": "fog_agent.worker.opqueue",
    "fog_agent.spawner": "fog_agent.process.spawner",
    "fog_agent.spawning": "fog_agent.process.forked",
    "fog_agent.state": "fog_agent.node.state",
    "fog_agent.store": "fog_agent.worker.checkpoint_store",
    "fog_agent.tether": "fog_common.program.tether",
    "fog_common.acks": "fog_common.runtime.outbox",
    "fog_common.copies": "fog_common.runtime.replication",
    "fog_common.effects": "fog_common.runtime.effects",
    "fog_common.energy.radios": "fog_common.energy.hardware",
    "fog_common.envelope": "fog_common.program.envelope",
    "fog_common.exposition": "fog_common.telemetry.exposition",
    "fog_common.fetches": "fog_common.runtime.fetches",
    "fog_common.host": "fog_common.runtime.host",
    "fog_common.machine": "fog_common.runtime.machine",
    "fog_common.mail": "fog_common.runtime.outbox",
    "fog_common.metrics": "fog_common.telemetry.metrics",
    "fog_common.notify": "fog_common.program.notify",
    "fog_common.pages": "fog_common.telemetry.pages",
    "fog_common.saves": "fog_common.runtime.checkpoints",
    "fog_common.shelf": "fog_common.runtime.checkpoint_index",
    "fog_common.table": "fog_common.runtime.placement_table",
    "fog_common.unheard": "fog_common.runtime.undelivered",
    "fog_coordinator.alike": "fog_coordinator.lifecycle.consistency",
    "fog_coordinator.app": "fog_coordinator.shell.app",
    "fog_coordinator.budgets": "fog_coordinator.accounts.budgets",
    "fog_coordinator.config": "fog_coordinator.shell.config",
    "fog_coordinator.journal": "fog_coordinator.shell.journal",
    "fog_coordinator.results": "fog_coordinator.shell.results",
    "fog_coordinator.scrape": "fog_coordinator.shell.scrape",
    "fog_coordinator.tallies": "fog_coordinator.state.counts",
    "fog_learning.jobfile": "fog_learning.core.job_reader",
    "fog_learning.methods.agreement": "fog_learning.protocols.tree.agreement",
    "fog_learning.methods.alarm": "fog_learning.protocols.rounds.alarm",
    "fog_learning.methods.demands": "fog_learning.core.costs.demands",
    "fog_learning.methods.fcddt_front": "fog_learning.methods.fcddt.front",
    "fog_learning.methods.mixing": "fog_learning.protocols.tree.mixing",
    "fog_learning.methods.needs": "fog_learning.core.costs.demands",
    "fog_learning.methods.rounds": "fog_learning.protocols.rounds.closing",
    "fog_sim.chaos": "fog_sim.campaign.chaos",
    **{f"fogctl.{name}": f"foglearn.{name}" for name in ("client", "files", "fleet", "following", "inference", "result", "settings")},
    **_moved("fogctl", "foglearn", "module_source:registry signer:client silence:client"),
    "fogctl.doctor": "fogctl.verbs.doctor",
    "fogctl.local_fleet": "foglearn.fleet.local_fleet",
    "fogctl.methods": "fogctl.verbs.methods",
    "fogctl.models": "fogctl.verbs.models",
    "fogctl.nodes": "fogctl.verbs.nodes",
    "fogctl.output": "fogctl.show.output",
    "fogctl.tap": "foglearn.fleet.tap",
    "fogctl.topology": "fogctl.verbs.topology",
    "fogctl.validate": "fogctl.verbs.validate",
    **_moved("fog_agent", "fog_agent", "http.ports:node.state stats_desk:core warden:supervisor"),
    **_moved("fog_agent.http", "fog_agent.http", "app:routes columns:request inference:worker_interface"),
    "fog_agent.process.warm": "fog_agent.process.workers",
    **_moved(
        "fog_agent.worker",
        "fog_agent.worker",
        "diary:log_lines disk:checkpoint_store heap:threads keeping:personalised_model odometer:figures rally:message_cost "
        "saving:checkpoint_queue speed:threads store:checkpoint_store unnamed:core warrant:table_trust",
    ),
    **_moved("fog_common.bus", "fog_common.bus", "bell:line seat:line"),
    **_moved(
        "fog_common.runtime",
        "fog_common.runtime",
        "acks:outbox closed:closed_rounds collecting:personalised_models computes:host copies:replication gate:consent_gate hosted:host_state "
        "lean:delta_replicas mail:outbox parked:host_state past:task patience:timeouts reception:serving saves:checkpoints shelf:checkpoint_index "
        "silence:host_state states:host stimuli:host_state table:placement_table unheard:undelivered walk:ref_traversal",
    ),
    **_moved("fog_common.transfer", "fog_common.transfer", "owed:receiver pace:casting unopened:endpoint"),
    "fog_common.wire.api.rows": "fog_common.wire.api.row_movement",
    **_moved("fog_coordinator", "fog_coordinator", "letters:result_intake reading:api"),
    "fog_coordinator.accounts.ration": "fog_coordinator.accounts.rate_limit",
    **_moved("fog_coordinator.files", "fog_coordinator.files", "grants:holdings scrubber:holdings"),
    **_moved("fog_coordinator.lifecycle", "fog_coordinator.lifecycle", "alike:consistency docket:fleet_state"),
    "fog_coordinator.moves.paused": "fog_coordinator.moves.desired",
    **_moved("fog_coordinator.placement", "fog_coordinator.placement", "places:eligible shortlist:planner spread:choice steady:hysteresis"),
    **_moved("fog_coordinator.reading", "fog_coordinator.api", "classes:status codecs:plans dates:verbs rows:row_movement serving_metrics:exporter"),
    "fog_coordinator.serving.life": "fog_coordinator.serving.lifecycle",
    **_moved(
        "fog_coordinator.state",
        "fog_coordinator.state",
        "aside:quarantine book:job_table meters:usage quotes:job_table seating:seats story:debug_trace wall:wall_clock",
    ),
    **_moved("fog_learning", "fog_learning.compression", "choosing:auto codecs"),
    **_moved("fog_learning", "fog_learning.core", "costs ops:op_table"),
    **_moved("fog_learning", "fog_learning.data", "data_errors:errors stats tables:table_reader"),
    "fog_learning.reinforcement": "fog_learning.methods.marl.ops",
    **_moved("fog_learning", "fog_learning.protocols", "buffered clusters:tree joint:vertical rater:evaluator rounds star"),
    **_moved("fog_learning", "fog_learning.protocols.offload", "movement sharing"),
    **_moved("fog_learning", "fog_learning.serving", "exits export inference providers"),
    "fog_learning.backend": "fog_learning.training.backends",
    **_moved("fog_learning.backend", "fog_learning.core", "arrays:array_backend base:backend"),
    **_moved("fog_learning.backend", "fog_learning.serving", "exports:export_backend onnx:onnx_backend sessions:session_backend"),
    **_moved("fog_learning.backend", "fog_learning.training.backends", "columns:preflight rows:row_sources stored:base_weights trial:preflight"),
    **_moved("fog_learning.backend", "fog_sim.standins", "shares shares_ops standin:integers standin_joint:vertical standin_sessions:sessions"),
    "fog_learning.buffered.coding": "fog_learning.compression.channel",
    **_moved("fog_learning.buffered", "fog_learning.protocols.buffered", "stepping:server turns:server"),
    "fog_learning.choosing.checks": "fog_learning.compression.descriptor",
    **_moved("fog_learning.choosing", "fog_learning.compression.auto", "gauge:chooser trend:chooser"),
    **_moved(
        "fog_learning.clusters",
        "fog_learning.protocols.tree",
        "awaited:head coded_messages:compressed cohort:calling head_coding:compressed member_coding:compressed",
    ),
    "fog_learning.codecs.rows": "fog_learning.compression.codecs.activations",
    **_moved("fog_learning.codecs", "fog_learning.core.costs", "cuts:cut_codecs sizes:codec_sizes"),
    "fog_learning.codecs.scheme": "fog_learning.job.scheme",
    **_moved("fog_learning.compression", "fog_learning.compression", "link_bytes:descriptor residual:error_feedback trail:reference"),
    "fog_learning.costs.steps": "fog_learning.core.costs.demands",
    **_moved("fog_learning.costs", "fog_learning.job", "objectives place"),
    **_moved(
        "fog_learning.data",
        "fog_learning.data",
        "asked:prediction_inputs asked_tables:prediction_tables bare:prediction_inputs doubts:label_warnings features:tables given:dataframes "
        "shipped:sklearn_sets",
    ),
    **_moved("fog_learning.environments", "fog_learning.environments", "blocks_settings:settings joined:base"),
    "fog_learning.exits.holdout": "fog_learning.data.exit_holdout",
    "fog_learning.export.quiet": "fog_common.quiet",
    **_moved(
        "fog_learning.export",
        "fog_learning.serving.export",
        "anomalies:result classifiers:pushed columns:scale limits:plan names:pushed rating:evaluation rows:sample_inputs strings:screening",
    ),
    "fog_learning.inference.columns": "fog_learning.data.served_columns",
    **_moved("fog_learning.inference", "fog_learning.serving.inference", "joining:advancing texts:messages"),
    "fog_learning.job.reading": "fog_learning.core.job_reader",
    **_moved(
        "fog_learning.job", "fog_learning.core.job_checks", "anomalies effects:unused_keys learner_checks:learner metrics startable train_options"
    ),
    **_moved(
        "fog_learning.job",
        "fog_learning.job",
        "adaptation:sections arrivals:sections asynchrony:sections own_models:sections public:sections shared:sections window_checks:checks",
    ),
    "fog_learning.job.groups": "fog_learning.models.groups",
    **_moved("fog_learning.joint", "fog_learning.protocols.vertical", "member:members rollcall:junction segment:members source:members"),
    "fog_learning.methods.base": "fog_learning.core.method",
    **_moved("fog_learning.methods.centralized", "fog_learning.methods.centralized", "demands:costs source:center traffic:costs"),
    **_moved("fog_learning.methods.distill", "fog_learning.methods.distill", "costs:method plan:method server:machines student:machines"),
    "fog_learning.methods.export.converter": "fog_learning.methods.export.method",
    **_moved("fog_learning.methods.fcddt", "fog_learning.methods.fcddt", "demands:costs state:trunk traffic:costs"),
    **_moved("fog_learning.methods.fmtl", "fog_learning.methods.fmtl", "costs:method server:machines solver:machines"),
    "fog_learning.methods.fog.residuals": "fog_learning.methods.fog.aggregator",
    "fog_learning.methods.fog.coding": "fog_learning.protocols.tree.compressed",
    "fog_learning.methods.gossip.copies": "fog_learning.methods.gossip.method",
    "fog_learning.methods.gossip.evaluation": "fog_learning.protocols.evaluator.federated",
    **_moved("fog_learning.methods.marl", "fog_learning.methods.marl", "rows:op_table state:messages"),
    **_moved("fog_learning.methods.serve", "fog_learning.methods.serve", "remembered:entry shadowing:entry ways:chains"),
    **_moved("fog_learning.models", "fog_learning.core", "card:model_card layout:model_card version1:model_card_v1"),
    **_moved(
        "fog_learning.models", "fog_learning.models", "branched:build drawn:initial_weights imported:module_cuts own:custom_checks shipped:user_code"
    ),
    **_moved("fog_learning.models", "fog_learning.serving.results", "learner_result:learner loaded result_file"),
    **_moved(
        "fog_learning.movement",
        "fog_learning.protocols.offload.movement",
        "closed:theory eras:lost_rows figures:costs prices:duals settings:descriptor stock:row_queue",
    ),
    **_moved("fog_learning.ops", "fog_learning.compression", "coded:vectors compress:ops"),
    **_moved("fog_learning.ops", "fog_learning.core", "arrays first:first_weights row:op values:torch_weights"),
    "fog_learning.ops.union": "fog_learning.methods.centralized.ops",
    **_moved("fog_learning.ops", "fog_learning.methods.distill.ops", "outputs:consensus students:student"),
    "fog_learning.ops.pulled": "fog_learning.methods.ditto.ops",
    "fog_learning.ops.split": "fog_learning.methods.fcddt.ops",
    **_moved("fog_learning.ops", "fog_learning.methods.fmtl.ops", "dual:dual_ascent dual_rows:solver relation:relations"),
    "fog_learning.ops.meta": "fog_learning.methods.per_fedavg.ops",
    "fog_learning.ops.buffered": "fog_learning.protocols.buffered.ops",
    **_moved("fog_learning.ops", "fog_learning.protocols.offload.movement", "moving:row_ops planning:planner_ops"),
    "fog_learning.ops.sharing": "fog_learning.protocols.offload.sharing.ops",
    **_moved("fog_learning.ops", "fog_learning.protocols.tree.ops", "consensus public:public_copies"),
    **_moved("fog_learning.ops", "fog_learning.protocols.vertical.ops", "joint:training joint_rating:evaluation"),
    **_moved("fog_learning.ops", "fog_learning.strategies", "average:fedavg axpy:fedavg combine:robust vetting:validation"),
    **_moved(
        "fog_learning.ops",
        "fog_learning.training",
        "adapt:adaptation cut:segments evaluate:ops losses optimise:optimizers parcels:packed_rows passes:segments train:ops",
    ),
    **_moved("fog_learning.rater", "fog_learning.protocols.evaluator", "messages:remote task:descriptor"),
    "fog_learning.reinforcement.plan": "fog_learning.methods.marl.plan",
    **_moved(
        "fog_learning.rounds",
        "fog_learning.core",
        "formula:metric_formula ledger metrics:job_metrics rating:evaluation_sums scores:anomaly_scores worth:source_contributions",
    ),
    **_moved("fog_learning.rounds", "fog_learning.protocols.rounds", "conduct:strikes importance:sampling"),
    **_moved("fog_learning.rounds", "fog_learning.strategies", "batching:commands merging:commands"),
    **_moved("fog_learning.star", "fog_learning.compression", "server_coding:channel trainer_coding:channel"),
    "fog_learning.star.settings": "fog_learning.core.round_settings",
    **_moved(
        "fog_learning.star",
        "fog_learning.protocols.star",
        "coded_messages:messages counted:server own_state:trainer rounds:server trainer_ops:trainer",
    ),
    "fog_learning.star.averaging": "fog_learning.strategies.commands",
    **_moved("fog_learning.tables", "fog_learning.data.table_reader", "dialect:delimited limits:source"),
    "fog_learning.training.counts": "fog_learning.core.class_counts",
    **_moved("fog_learning.training", "fog_learning.training", "output:process restoring:learner supervised:local_loop"),
    **_moved("fog_sim.campaign", "fog_sim.campaign", "books:oracles rows:moving_rows"),
    "fog_sim.radio.assignment": "fog_sim.radio.scheduler",
    "fogctl.rows": "fogctl.request_rows",
    "fogctl.show.rows": "fogctl.show.row_movement",
    "fogctl.verbs.push": "fogctl.verbs.registry",
    **_moved("foglearn", "foglearn", "module_source:registry signer:client silence:client"),
}
"""A module that no longer exists -> the module that has its names. The row of a package holds for all modules inside it."""

NAMES: Final[dict[str, str | Kept | Gone]] = {
    **_moved("fog_coordinator.state.broker_users", "fog_coordinator.state.user_directories", "COMMANDS RESPONSES USERS_PER_BATCH"),
    **_moved("fog_coordinator.shell.app", "fog_coordinator.shell.process", "GATHER_S"),
    "fog_learning.data.images.GREY": "fog_learning.data.pixels.GREY",
    "fog_learning.data.moments.CHUNK_VALUES": "fog_learning.data.lazy.BLOCK_VALUES",
    "fog_learning.serving.export.files.COPIES": "fog_learning.serving.export.memory.LOAD_COPIES",
    **_moved("fog_agent.worker", "fog_agent.worker.core", "LEAST_S REPORT_S"),
    **_moved("fog_agent.worker", "fog_agent.worker.threads", "MEMORY_S Worker main"),
    **_moved("fog_agent.worker.threads", "fog_common.program.heap", "KEPT_BYTES MAPPED_BYTES"),
    "fog_agent.worker.RETRY_SAVE_S": "fog_agent.worker.checkpoint_queue.RETRY_S",
    "fog_agent.worker.Workbench": "fog_learning.core.backend.Backend",
    "fog_common.energy.model.JoulesPerByte": Kept("fog_common.energy.deprecated.JoulesPerByte", "fog_common.energy.hardware.RADIOS"),
    "fog_common.energy.model.modelled": Kept("fog_common.energy.deprecated.modelled", "EnergyConfig.model(tier).work(...)"),
    **{
        f"fog_common.energy.radios.{name}": Kept(f"fog_common.energy.deprecated.{name}", f"fog_common.energy.hardware.{new}")
        for name, new in {"LTE": "LTE", "OLD_WIFI": "OLD_WIFI", "WIFI": "WIFI", "Radio": "Radio", "radio": "Radio"}.items()
    },
    **_moved("fog_common.machine", "fog_common.runtime.ref_traversal", "map_refs refs_in"),
    "fog_common.metrics.OP_FAMILIES": Kept("fog_common.telemetry.deprecated.OP_FAMILIES", "fog_learning.core.op.Op.family"),
    "fog_common.metrics.REFUSED_UPDATES": Kept("fog_common.telemetry.deprecated.REFUSED_UPDATES", "Measure.reason"),
    **_moved(
        "fog_learning.job",
        "fog_learning.job.sections",
        "Budgets Count Data Evaluation Fraction Layer MAX_NODES Nodes NotNegative Partition Placing Positive Privacy Resources Select Stragglers "
        "Topology Train job_spec",
    ),
    **_moved("fog_learning.job", "fog_learning.job.checks", "check refuse_idle"),
    "fog_learning.job.Job": "fog_learning.job.sections.JobFile",
    "fog_learning.job.Weights": "fog_learning.job.sections.Prices",
    "fog_learning.job.check_topology": "fog_learning.job.checks._check_topology",
    "fog_learning.methods.needs.NEEDS": Kept("fog_learning.deprecated.NEEDS", "fog_learning.core.registry.METHODS[name].demands"),
    "fog_learning.methods.needs.Needs": Kept("fog_learning.deprecated.Needs", "the type of fog_learning.core.method.Method.demands"),
    "fog_learning.methods.needs.centralized": "fog_learning.methods.centralized.costs.demands",
    "fog_learning.methods.needs.fcddt": "fog_learning.methods.fcddt.costs.demands",
    "fog_learning.methods.needs.fedavg": "fog_learning.protocols.star.demands.demands",
    "fog_sim.chaos.MAX_BACKLOG": "fog_sim.campaign.inspector.MAX_BACKLOG",
    "fog_sim.chaos.Outcome": "fog_sim.campaign.inspector.Played",
    "fog_sim.links.Link": Kept("fog_sim.deprecated.Link", "fog_sim.links.LinkModel"),
    "fogctl.following.follow": "fogctl.watching.follow",
    "fogctl.result.written_lines": "fogctl.show.written.written_lines",
    "fog_agent.store.JobStore": "fog_agent.worker.checkpoint_store.CheckpointStore",
    "fog_agent.worker.diary.Diary": "fog_agent.worker.log_lines.LogLines",
    "fog_agent.worker.disk.DiskThread": "fog_agent.worker.checkpoint_store.CheckpointThread",
    "fog_agent.worker.odometer.Odometer": "fog_agent.worker.figures.UsageCounter",
    "fog_agent.worker.saving.Saving": "fog_agent.worker.checkpoint_queue.CheckpointQueue",
    "fog_agent.worker.store.JobStore": "fog_agent.worker.checkpoint_store.CheckpointStore",
    "fog_agent.worker.warrant.Warrant": "fog_agent.worker.table_trust.TableTrust",
    "fog_common.copies.Copies": "fog_common.runtime.replication.Replication",
    "fog_common.mail.Mail": "fog_common.runtime.outbox.Outbox",
    **_moved("fog_common.runtime.computes", "fog_common.runtime.host", "end:_end_op ran:_store_outputs"),
    "fog_common.runtime.copies.Copies": "fog_common.runtime.replication.Replication",
    "fog_common.runtime.hosted.Hosted": "fog_common.runtime.host_state.HostState",
    "fog_common.runtime.mail.Mail": "fog_common.runtime.outbox.Outbox",
    "fog_common.runtime.past.Past": "fog_common.runtime.task.Rollback",
    "fog_common.runtime.patience.Patience": "fog_common.runtime.timeouts.Timeouts",
    "fog_common.runtime.reception.Reception": "fog_common.runtime.serving.Serving",
    "fog_common.runtime.shelf.Shelf": "fog_common.runtime.checkpoint_index.CheckpointIndex",
    "fog_common.runtime.unheard.Unheard": "fog_common.runtime.undelivered.Undelivered",
    "fog_common.shelf.Shelf": "fog_common.runtime.checkpoint_index.CheckpointIndex",
    "fog_common.unheard.Unheard": "fog_common.runtime.undelivered.Undelivered",
    "fog_coordinator.accounts.ration.Ration": "fog_coordinator.accounts.rate_limit.RateLimit",
    "fog_coordinator.letters.Letters": "fog_coordinator.result_intake.ResultIntake",
    "fog_coordinator.lifecycle.docket.Docket": "fog_coordinator.lifecycle.fleet_state.FleetState",
    "fog_coordinator.placement.steady.Steady": "fog_coordinator.placement.hysteresis.Hysteresis",
    "fog_coordinator.state.book.Book": "fog_coordinator.state.job_table.JobTable",
    "fog_learning.clusters.head_coding.HeadCoding": "fog_learning.protocols.tree.compressed.CompressedHead",
    "fog_learning.clusters.intake.Vetted": "fog_learning.protocols.tree.intake.Intake",
    "fog_learning.clusters.member_coding.MemberCoding": "fog_learning.protocols.tree.compressed.CompressedMember",
    "fog_learning.data.doubts.doubts": "fog_learning.data.label_warnings.likely_mistakes",
    "fog_learning.job.learner_checks.with_project": "fog_learning.core.job_checks.learner.with_projects",
    "fog_learning.joint.costs.rated": "fog_learning.protocols.vertical.costs.collects",
    **_moved(
        "fog_learning.methods",
        "fog_learning.core.registry",
        "GROUP METHODS Methods OF_DATA OF_JOBS method_of own_terms plan_of resolve_method rounds_of",
    ),
    "fog_learning.methods.ditto.method.RATE": "fog_learning.methods.ditto.method.EVALUATE",
    "fog_learning.methods.fmtl.server.RelatingServer": "fog_learning.methods.fmtl.machines.MultiTaskServer",
    "fog_learning.movement.eras.Eras": "fog_learning.protocols.offload.movement.lost_rows.LostTrainers",
    **_moved(
        "fog_learning.movement.stock",
        "fog_learning.protocols.offload.movement.row_queue",
        "Begun:RoundRows Held:HeldRows Lot:PortionKey Sent:SentParcel Stock:RowQueue",
    ),
    "fog_learning.ops.average.server_opt": "fog_learning.strategies.server_optimizers.server_opt",
    "fog_learning.ops.sharing.SharedRows": "fog_learning.training.packed_rows.SharedRows",
    "fog_learning.rater.messages.RATER": "fog_learning.protocols.evaluator.remote.EVALUATOR",
    **_moved(
        "fog_learning.rater.remote", "fog_learning.protocols.evaluator.remote", "RemoteRating:RemoteEvaluation rated_remotely:evaluated_remotely"
    ),
    "fog_learning.rater.task.Rater": "fog_learning.protocols.evaluator.descriptor.Evaluator",
    "fog_learning.rounds.conduct.Conduct": "fog_learning.protocols.rounds.strikes.Strikes",
    **_moved("fog_learning.star.counted", "fog_learning.methods.network_aware.machines", "SUMS summed"),
    "fog_learning.joint.rollcall.RollCall": "fog_learning.protocols.vertical.junction.JunctionTask",
    "fog_learning.methods.fcddt.state.TrunkState": "fog_learning.methods.fcddt.trunk.Trunk",
    "fog_learning.star.own_state.OwnState": "fog_learning.protocols.star.trainer.Trainer",
    "fog_learning.star.rounds.ServerRounds": "fog_learning.protocols.star.server.Server",
    **{
        f"fog_learning.{name}": Gone("protocols compress through a channel; see fog_learning.compression.channel")
        for name in [
            "buffered.coding.BufferCoding",
            "buffered.coding.TurnCoding",
            "methods.fog.coding.InnerCoding",
            "methods.fog.coding.LeafCoding",
            "methods.fog.coding.RootCoding",
            "methods.fog.coding.TreeCodecs",
            "methods.fog.coding.without_models",
            "methods.fog.residuals.TreeReceipts",
            "star.averaging.averaging",
            "star.server_coding.ServerCoding",
            "star.trainer_coding.TrainerCoding",
        ]
    },
    "fog_learning.methods.fog.coding.check_coding": "fog_learning.methods.fog.method._check_compression",
    **{
        f"fog_learning.{name}": Kept(f"fog_learning.deprecated.{name.rpartition('.')[2]}", instead)
        for name, instead in {
            "buffered.costs.demands": "Method.variant(job).demands",
            "buffered.descriptor.build": "Method.variant(job).build",
            "buffered.descriptor.check": "Method.variant(job).check",
            "clusters.coded_messages.slot_of": "int(key)",
            "compression.descriptor.allowing": "fog_learning.compression.channel.decode",
            "job.aggregation.applied": "fog_learning.job.aggregation.tolerated",
            "methods.fedavg.method.ASYNCHRONOUS": "METHOD.variant(job)",
            "methods.fedavg.method.variant": "METHOD.variant",
            "ops.combine.clipped": "foglearn.ClippedMean",
            "ops.combine.krum": "foglearn.Krum",
            "star.descriptor.idle_at_server": "plan.idle_optimizer_keys()",
        }.items()
    },
}
"""A name that was renamed, or is not in the module that MODULES gives -> where it is. A module that still exists needs `deprecation.old_names`."""


def _amount(value: Any) -> float:
    if isinstance(value, bool) or not isinstance(value, int | float) or not value >= 0:
        raise ValueError("expected a number ≥ 0")
    return float(value)


def _flat_radio(joules_per_byte: Any) -> dict[str, float]:
    return dict.fromkeys(("send_j", "receive_j"), _amount(joules_per_byte))


JOULES_PER_BYTE: Final = {"lan": 1e-8, "wifi": 1.7e-6, "lte": 2.0e-6}
"""Defaults of `energy.joules_per_byte`."""


def _agent_link(by_link: Any, energy: dict[str, Any]) -> dict[str, Any]:
    if not isinstance(by_link, dict) or by_link.keys() - JOULES_PER_BYTE.keys():
        raise ValueError("expected a mapping with the keys lan, lte, wifi")
    link = energy.get("link", "lan")
    if not isinstance(link, str) or link not in JOULES_PER_BYTE:
        raise ValueError("this deprecated key needs link: lan, lte or wifi; remove it")
    return {"link": {name: _flat_radio(joules) for name, joules in (JOULES_PER_BYTE | by_link).items()}[link]}


def _agent_core(joules_per_flop: Any, energy: dict[str, Any]) -> dict[str, Any]:
    raise ValueError("only a --links file has this key; for an agent write core_w, the joules per FLOP times the FLOP/s of one core")


def _simulated_link(joules_per_byte: Any, link: dict[str, Any]) -> dict[str, Any]:
    if "radio" in link:
        raise ValueError("radio replaces this deprecated key; remove one of the two")
    return {"radio": _flat_radio(joules_per_byte)}


def _simulated_core(joules_per_flop: Any, node: dict[str, Any]) -> dict[str, Any]:
    if "core_w" in node:
        raise ValueError("core_w replaces this deprecated key; remove one of the two")
    flops = node.get("flops", 4e9)
    if not isinstance(flops, int | float) or not flops > 0:
        raise ValueError("this key needs flops, a number > 0")
    return {"core_w": _amount(joules_per_flop) * flops}


KEYS: Final[dict[str, dict[str, str | Rewrite]]] = {
    "fog_common.energy.model.EnergyConfig": {"joules_per_byte": _agent_link, "joules_per_flop": _agent_core},
    "fog_sim.links.LinkModel": {"joules_per_byte": _simulated_link},
    "fog_sim.links.NodeModel": {"joules_per_flop": _simulated_core},
}
"""The struct of a section, by its present name -> an old key -> its new name, or how to rewrite it."""
