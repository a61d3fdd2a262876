"""Lists the modules, the names in modules and the configuration keys of earlier releases, with what replaces each.

With these tables, old imports and old configuration files keep working and give a warning. Rows are never removed. The
old names are data here, so their meaning does not matter. `fog_common.compat.deprecation` and `fog_common.config` read
the tables only when a name is not found. docs/reference/compatibility.md says how to add a row.
"""

from __future__ import annotations

from collections.abc import Callable
from typing import Any, Final, NamedTuple


class Kept(NamedTuple):
    """An old name that has no exact replacement, so that its old implementation is kept.

    `place` is the dotted name of that implementation, and `instead` tells the user what new code should use.
    """

    place: str
    instead: str


class Gone(NamedTuple):
    """An old name that cannot work any more. `advice` tells the user what to do, in the text of the ImportError."""

    advice: str


Rewrite = Callable[[Any, dict[str, Any]], dict[str, Any]]
"""Converts a deprecated configuration key.

It takes the key's value and the rest of its section, and returns the current keys and values that mean the same. If
there are none, it raises a ValueError that says why.
"""


def _moved(old: str, new: str, names: str) -> dict[str, str]:
    """Return the rows for names that moved from the module or package `old` to `new`.

    `names` is separated by spaces, and each is NAME or OLD_NAME:NEW_NAME. For example, `_moved("a", "b", "x y:z")`
    returns `{"a.x": "b.x", "a.y": "b.z"}`.
    """
    rows = {}
    for name in names.split():
        old_name = name.partition(":")[0]
        new_name = name.rpartition(":")[2]
        rows[f"{old}.{old_name}"] = f"{new}.{new_name}"
    return rows


def _renamed(module: str, names: str) -> dict[str, str]:
    """Return the rows for names that were renamed within their module, each written as OLD_NAME:NEW_NAME."""
    return _moved(module, module, names)


MODULES: Final[dict[str, str]] = {
    "fog_agent.process": "fog_agent.daemon",
    **_moved("fog_agent", "fog_agent.commands", "check install"),
    **_moved(
        "fog_agent",
        "fog_agent.daemon",
        "assignments core effects exchange:messaging file_cache identity:certificate link:link_probes link_monitor "
        "node presence:heartbeat_timing progress:transfer_progress remains:job_cleanup scrape:metrics_page "
        "stats_desk:core supervised:supervised_job supervisor warden:supervisor",
    ),
    "fog_agent.state": "fog_agent.daemon.node.state_folder",
    **_moved(
        "fog_agent",
        "fog_agent.shared",
        "config module_trust policy spawning:spawner_connection traffic:traffic_budget training_policy",
    ),
    **_moved("fog_agent", "fog_agent.worker", "devices http monitor opqueue:op_queue spawner store:checkpoint_store"),
    "fog_agent.tether": "fog_common.system.die_with_parent",
    **_moved("fog_agent.devices", "fog_agent.worker.devices", "door:gateway forms:formats"),
    "fog_agent.http.ports": "fog_agent.daemon.node.state_folder",
    "fog_agent.http.config": "fog_agent.shared.http_config",
    "fog_agent.http.errors": "fog_agent.worker.request_errors",
    **_moved(
        "fog_agent.http",
        "fog_agent.worker.http",
        "app:routes columns:request frontend:startup inference:worker_interface values:json_tensors",
    ),
    **_moved("fog_agent.identity", "fog_agent.commands", "asking:enrolment join"),
    "fog_agent.monitor.command": "fog_agent.commands.capture",
    **_moved("fog_agent.monitor", "fog_agent.shared", "config:capture_config store:capture_store"),
    **_moved(
        "fog_agent.monitor",
        "fog_agent.worker.monitor",
        "comparison:label_comparison drift:drift_references frozen:training_snapshot",
    ),
    "fog_agent.node.providers": "fog_agent.commands.provider_check",
    **_moved(
        "fog_agent.node",
        "fog_agent.daemon.node",
        "contents:dataset_contents ledgers:privacy_ledgers logfile:worker_logs state:state_folder",
    ),
    "fog_agent.node.short_child": "fog_agent.daemon.run_in_child",
    "fog_agent.daemon.node.run_in_child": "fog_agent.daemon.run_in_child",
    **_moved("fog_agent.node", "fog_agent.shared", "probes:hardware_probes state_files withheld_errors"),
    **_moved("fog_agent.process", "fog_agent.daemon", "warm:worker_processes workers:worker_processes"),
    "fog_agent.process.forked": "fog_agent.shared.spawner_connection",
    "fog_agent.process.spawner": "fog_agent.worker.spawner",
    **_moved("fog_agent.worker", "fog_agent.shared", "frames:pipe_frames pipe"),
    **_moved(
        "fog_agent.worker",
        "fog_agent.worker",
        "backends:backend_choice diary:log_lines disk:checkpoint_store figures:counters folder:durable_folder "
        "heap:threads keeping:personalised_model lanes:op_threads log_folder:task_log_folder odometer:counters "
        "opqueue:op_queue rally:message_cost saving:checkpoint_queue speed:threads store:checkpoint_store "
        "tickets:pending_requests unnamed:core warrant:desired_job_verifier",
    ),
    "fog_common.program": "fog_common.system",
    "fog_common.envelope": "fog_common.cli.json_envelope",
    **_moved("fog_common", "fog_common.compat", "aliases backports deprecation formats"),
    **_moved("fog_common", "fog_common.config", "editing field_docs mismatch:validation openings:empty_keys"),
    "fog_common.signing": "fog_common.crypto.code_signing",
    **_moved("fog_common", "fog_common.runtime", "effects machine table:placement_table"),
    **_moved("fog_common", "fog_common.runtime.checkpoints", "saves:record shelf:index"),
    **_moved(
        "fog_common", "fog_common.runtime.delivery", "acks:unacknowledged mail:unacknowledged unheard:undelivered"
    ),
    "fog_common.host": "fog_common.runtime.host.host",
    **_moved("fog_common", "fog_common.runtime.replicas", "copies:replication fetches"),
    **_moved("fog_common", "fog_common.system", "notify:systemd_notify quiet:quiet_exporter"),
    **_moved("fog_common", "fog_common.telemetry", "exposition metrics pages:http_server"),
    "fog_common.facts": "fog_common.wire.facts",
    **_moved(
        "fog_common.bus",
        "fog_common.bus",
        "bell:shared_state client:paho_client line:shared_state memory:base meter:link_meter seat:shared_state "
        "sendqueue:send_queue",
    ),
    **_moved("fog_common.energy", "fog_common.energy", "guarded:guarded_reader radios:hardware tail:radio_tail"),
    "fog_common.energy.sysfs": "fog_common.system.sysfs",
    **_moved(
        "fog_common.files",
        "fog_common.files",
        "check:digest_check piece:chunk_transfer project:project_archive sealed:sealed_chunks sending:sender",
    ),
    **_moved(
        "fog_common.identity",
        "fog_common.identity",
        "calls:signed_requests files:pem_files findings:certificate_check invitation:enrolment_token "
        "parcels:envelopes roles:interfaces",
    ),
    "fog_common.program.broker": "fog_common.bus.address",
    **_moved(
        "fog_common.program",
        "fog_common.cli",
        "envelope:json_envelope extras guard:error_exit heat_map streams:standard_streams usage:help_text",
    ),
    "fog_common.program.version": "fog_common.compat.version",
    "fog_common.program.spill": "fog_common.files.spill_to_disk",
    **_moved(
        "fog_common.program",
        "fog_common.system",
        "child:child_process disk:disk_full durable:durable_files errand:guarded_calls notify:systemd_notify "
        "repeats:log_throttle sizes:bounded_reads tether:die_with_parent units:systemd_units",
    ),
    **_moved(
        "fog_common.runtime",
        "fog_common.runtime",
        "collecting:personalised_models requests:serving_events table:placement_table walk:ref_traversal",
    ),
    **_moved(
        "fog_common.runtime",
        "fog_common.runtime.checkpoints",
        "checkpoint_index:index closed:closed_rounds closed_rounds saves:record shelf:index spool task_log",
    ),
    **_moved(
        "fog_common.runtime",
        "fog_common.runtime.delivery",
        "acks:unacknowledged consent_gate gate:consent_gate mail:unacknowledged outbox:unacknowledged recent_blobs "
        "sessions:ingress_sessions undelivered unheard:undelivered",
    ),
    **_moved(
        "fog_common.runtime",
        "fog_common.runtime.host",
        "barrier computes:host host_state:state hosted:state inbound outbound parked:state past:task "
        "placing:placement_changes reception:serving serving silence:state states:host stepping stimuli:state "
        "sweep:garbage_collection task",
    ),
    **_moved(
        "fog_common.runtime",
        "fog_common.runtime.replicas",
        "copies:replication delta_replicas:deltas fetches lean:deltas patience:timeouts replication timeouts",
    ),
    **_moved("fog_common.runtime", "fog_common.wire.control", "faults:op_failures peers slots"),
    **_moved("fog_common.sealing", "fog_common.crypto", "cipher primitives processor:aes_support"),
    "fog_common.sealing.grants": "fog_common.sealing.signed_tables",
    **_moved(
        "fog_common.telemetry", "fog_common.telemetry", "pages:http_server requests:inference_counters speed:node_speed"
    ),
    **_moved(
        "fog_common.transfer",
        "fog_common.transfer",
        "answers:ack_handling casting:broadcast guests:unknown_senders leftovers:resumable_blobs letters:messages "
        "owed:receiver pace:broadcast sizing:frame_sizes unopened:endpoint window:number_sets",
    ),
    "fog_common.wire.speakers": "fog_common.runtime.message_permissions",
    "fog_common.wire.planes": "fog_common.wire.byte_counters",
    **_moved(
        "fog_common.wire",
        "fog_common.wire.control",
        "findings:preflight_findings heartbeat_delta held:retained_jobs link:link_report logs messages "
        "own_models:personalised_models pairs:pair_matrix parts:fragments table_delta usage",
    ),
    **_moved("fog_common.wire", "fog_common.wire.data", "anomalies consent contents data_stats inputs media windows"),
    **_moved("fog_common.wire", "fog_common.wire.files", "modules pieces:chunks projects"),
    **_moved("fog_common.wire", "fog_common.wire.security", "enrolment grant:job_key privacy proofs:signatures"),
    **_moved("fog_common.wire", "fog_common.wire.serving", "devices monitoring split"),
    **_moved(
        "fog_common.wire.api",
        "fog_common.wire.api",
        "classes:class_metrics loops:retraining rows:row_movement shown:json_form trust:access_control verbs:requests",
    ),
    **_moved("fog_coordinator", "fog_coordinator", "accounts:telemetry lifecycle:jobs models:registry reading:api"),
    "fog_coordinator.enrolment": "fog_coordinator.fleet.enrolment",
    "fog_coordinator.budgets": "fog_coordinator.jobs.budgets",
    **_moved("fog_coordinator", "fog_coordinator.messaging", "exchange letters:result_intake read_only result_intake"),
    "fog_coordinator.alike": "fog_coordinator.preflight.consistency",
    **_moved(
        "fog_coordinator", "fog_coordinator.shell", "app config journal results:result_folder scrape:metrics_page"
    ),
    "fog_coordinator.tallies": "fog_coordinator.state.counters",
    **_moved(
        "fog_coordinator.accounts",
        "fog_coordinator.jobs",
        "budgets own_models:personalised_results results:result_checks spending:budgets",
    ),
    **_moved("fog_coordinator.accounts", "fog_coordinator.security", "rate_limit ration:rate_limit"),
    **_moved("fog_coordinator.accounts", "fog_coordinator.state.jobs", "privacy:privacy_spent reports:worker_reports"),
    **_moved("fog_coordinator.accounts", "fog_coordinator.telemetry", "idle:missing_updates intake:heartbeats"),
    **_moved(
        "fog_coordinator.api",
        "fog_coordinator.api",
        "changes:job_commands exporter:prometheus headline:primary_metrics links:link_traffic revoked:node_commands "
        "servers:serving_status sources:source_values status:job_status",
    ),
    "fog_coordinator.api.verbs": "fog_coordinator.messaging.request_dispatch",
    **_moved("fog_coordinator.api", "fog_coordinator.retraining", "cycles:controller loops:commands"),
    **_moved(
        "fog_coordinator.files",
        "fog_coordinator.files",
        "grants:stored_files holdings:stored_files scrubber:stored_files",
    ),
    **_moved("fog_coordinator.lifecycle", "fog_coordinator.fleet", "docket:fleet_state fleet_state"),
    **_moved(
        "fog_coordinator.lifecycle",
        "fog_coordinator.jobs",
        "join:late_join pinning:version_pinning regrouping:tree_changes revoking:node_revocation settling:reconcile",
    ),
    **_moved(
        "fog_coordinator.lifecycle",
        "fog_coordinator.preflight",
        "alike:consistency consistency flower frozen:frozen_base learners preflight:readiness privacy vocabulary",
    ),
    "fog_coordinator.lifecycle.adoption": "fog_coordinator.restart.adoption",
    **_moved(
        "fog_coordinator.models",
        "fog_coordinator.registry",
        "card:model_card checks:export_queue modules:shipped_modules records:version_records "
        "results:result_files uses:version_uses",
    ),
    "fog_coordinator.moves.waits": "fog_coordinator.api.waits",
    **_moved(
        "fog_coordinator.moves",
        "fog_coordinator.fleet",
        "contacts:table_visibility desired:desired_state excerpts:table_excerpts paused:desired_state",
    ),
    **_moved("fog_coordinator.moves", "fog_coordinator.moves", "live:live_workers view:next_view"),
    **_moved(
        "fog_coordinator.placement",
        "fog_coordinator.placement",
        "choice:by_cost consent:row_consent disk:disk_space groups:model_groups places:eligible "
        "simple:node_selection spread:by_cost",
    ),
    **_moved(
        "fog_coordinator.placement",
        "fog_coordinator.planning",
        "chain:chain_search cost:training_cost free:free_tasks greedy hysteresis inference:inference_cost planner "
        "shortlist:planner steady:hysteresis tree_cost tree_search",
    ),
    **_moved(
        "fog_coordinator.reading",
        "fog_coordinator.api",
        "changes:job_commands classes:job_status codecs:plans exporter:prometheus headline:primary_metrics "
        "links:link_traffic revoked:node_commands rows:row_movement servers:serving_status serving_metrics:prometheus "
        "sources:source_values status:job_status",
    ),
    **_moved("fog_coordinator.reading", "fog_coordinator.messaging", "dates:request_dispatch verbs:request_dispatch"),
    **_moved("fog_coordinator.reading", "fog_coordinator.retraining", "cycles:controller loops:commands"),
    "fog_coordinator.serving.deployment": "fog_coordinator.fleet.serving_deployment",
    "fog_coordinator.serving.adopted": "fog_coordinator.restart.serving_adoption",
    "fog_coordinator.serving.labels": "fog_coordinator.retraining.labels",
    **_moved(
        "fog_coordinator.serving",
        "fog_coordinator.serving",
        "candidate:rollout_candidate chooser:split_choice cutter:split_controller director:rollout_controller "
        "helpers:segment_nodes ingress:inference_access life:lifecycle memory:batch_memory wording:rollout_text",
    ),
    "fog_coordinator.serving.reports": "fog_coordinator.state.jobs.serving_reports",
    **_moved(
        "fog_coordinator.serving",
        "fog_coordinator.state.serving",
        "cuts:splits gates:rollout_gates rollout state:served",
    ),
    **_moved(
        "fog_coordinator.shell",
        "fog_coordinator.shell",
        "checker:model_checker faults:internal_errors migrate:migrate_to_postgresql process:leadership "
        "results:result_folder scrape:metrics_page",
    ),
    "fog_coordinator.state.tickets": "fog_coordinator.fleet.enrolment",
    **_moved(
        "fog_coordinator.state",
        "fog_coordinator.restart",
        "aside:unreadable_rows migrations:journal_migrations quarantine:unreadable_rows",
    ),
    **_moved(
        "fog_coordinator.state",
        "fog_coordinator.security",
        "audit broker_users callers:signed_requests error_details job_keys operators revocations seal:table_mac "
        "senders:refused_senders user_directories",
    ),
    **_moved(
        "fog_coordinator.state",
        "fog_coordinator.state",
        "counts:counters loops:retraining rules:timeouts storage:disk_status story:debug_trace term:leader_term "
        "troubles:problem_texts wall:wall_clock",
    ),
    **_moved(
        "fog_coordinator.state",
        "fog_coordinator.state.jobs",
        "book:job_table history job_table job_warnings meters:usage quotes:job_table seating:assignments "
        "seats:assignments usage",
    ),
    **_moved(
        "fog_coordinator.state",
        "fog_coordinator.state.nodes",
        "outages plausible:plausibility records:operator_records registry:node_table strangers:unknown_nodes",
    ),
    **_moved("fog_learning", "fog_learning.compression", "choosing:auto codecs"),
    **_moved("fog_learning", "fog_learning.core", "costs ops:op_table"),
    **_moved("fog_learning", "fog_learning.data", "data_errors:errors stats"),
    "fog_learning.tables": "fog_learning.data.tables.reader",
    **_moved("fog_learning", "fog_learning.protocols", "buffered clusters:tree rater:evaluator rounds star"),
    **_moved("fog_learning", "fog_learning.protocols.offload", "movement sharing"),
    **_moved("fog_learning", "fog_learning.research", "environments joint:vertical"),
    "fog_learning.reinforcement": "fog_learning.research.marl.ops",
    **_moved("fog_learning", "fog_learning.serving", "exits export inference providers"),
    "fog_learning.backend": "fog_learning.training.backends",
    "fog_learning.jobfile": "fog_learning.validation.job_reader",
    **_moved("fog_learning.backend", "fog_learning.core", "arrays:array_backend base:backend"),
    "fog_learning.backend.exports": "fog_learning.serving.export.backend",
    **_moved("fog_learning.backend", "fog_learning.serving.runtime", "onnx:onnx_backend sessions:backend"),
    **_moved(
        "fog_learning.backend",
        "fog_learning.training.backends",
        "columns:preflight outline:model_outline plain:numpy rows:row_sources sets:datasets "
        "stored:base_weights trial:preflight",
    ),
    **_moved(
        "fog_learning.backend",
        "fog_sim.standins",
        "shares shares_ops standin:integers standin_joint:vertical standin_sessions:sessions",
    ),
    "fog_learning.buffered.coding": "fog_learning.compression.channel",
    **_moved("fog_learning.buffered", "fog_learning.protocols.buffered", "stepping:server turns:server"),
    "fog_learning.choosing.checks": "fog_learning.compression.descriptor",
    **_moved("fog_learning.choosing", "fog_learning.compression.auto", "gauge:chooser trend:chooser"),
    **_moved(
        "fog_learning.clusters",
        "fog_learning.protocols.tree",
        "agreement:consensus_head awaited:head calling:round_call coded_messages:compressed cohort:round_call "
        "head_coding:compressed intake:update_intake member_coding:compressed mixing:consensus_member places:subtrees "
        "public:share_channel tradeoff:mode_choice",
    ),
    "fog_learning.codecs.rows": "fog_learning.compression.codecs.activations",
    **_moved("fog_learning.codecs", "fog_learning.core.costs", "cuts:cut_codecs sizes:codec_sizes"),
    "fog_learning.codecs.scheme": "fog_learning.job.compression_scheme",
    **_moved(
        "fog_learning.compression",
        "fog_learning.compression",
        "held:change_log link_bytes:descriptor reference:reference_model residual:error_feedback trail:reference_model",
    ),
    "fog_learning.core.job_checks": "fog_learning.features",
    **_moved("fog_learning.core", "fog_learning.core", "first_weights:init_op ledger:round_log"),
    **_moved(
        "fog_learning.core",
        "fog_learning.core.evaluation",
        "anomaly_scores average_precision baselines box_histograms class_counts evaluation_sums job_metrics "
        "metric_formula noisy_accuracy report_counts source_contributions",
    ),
    "fog_learning.core.features": "fog_learning.features.table",
    **_moved("fog_learning.core", "fog_learning.validation", "flower_app job_reader"),
    "fog_learning.core.costs.large": "fog_learning.core.costs.large_models",
    **_moved(
        "fog_learning.core.job_checks",
        "fog_learning.features",
        "adaptive:contributions privacy:differential_privacy retrain:retraining",
    ),
    **_moved(
        "fog_learning.core.job_checks", "fog_learning.validation", "all_problems startable unused_keys:job_warnings"
    ),
    **_moved("fog_learning.costs", "fog_learning.core.costs", "large:large_models steps:demands"),
    **_moved("fog_learning.costs", "fog_learning.job", "objectives place:node_profile"),
    **_moved(
        "fog_learning.data",
        "fog_learning.data",
        "parts:train_test private:private_sets streams:random_streams version1:inputs_v1",
    ),
    **_moved(
        "fog_learning.data", "fog_learning.data.array_files", "disk_rows idx npz shipped:sklearn_sets sklearn_sets"
    ),
    **_moved("fog_learning.data", "fog_learning.data.images", "augment image_rows:rows pixels"),
    **_moved(
        "fog_learning.data",
        "fog_learning.data.requests",
        "asked:prediction_inputs bare:prediction_inputs dataframes given:dataframes prediction_inputs served_columns",
    ),
    **_moved("fog_learning.data", "fog_learning.data.series", "by_time:holdout windows"),
    **_moved("fog_learning.data", "fog_learning.data.splits", "arrivals exit_holdout public views"),
    **_moved(
        "fog_learning.data",
        "fog_learning.data.tables",
        "asked_tables:prediction choice:column_roles columns doubts:label_warnings encoding features:dataset "
        "label_warnings prediction_tables:prediction table_files:files table_reader:reader",
    ),
    **_moved(
        "fog_learning.data.table_reader",
        "fog_learning.data.tables.reader",
        "layout:header_detection spelling:field_values",
    ),
    **_moved(
        "fog_learning.environments",
        "fog_learning.research.environments",
        "blocks_settings:settings film:animation joined:base kind:settings uav_settings:settings",
    ),
    "fog_learning.exits.holdout": "fog_learning.data.splits.exit_holdout",
    "fog_learning.exits.confidence": "fog_learning.serving.inference.scores",
    "fog_learning.export.quiet": "fog_common.system.quiet_exporter",
    **_moved(
        "fog_learning.export",
        "fog_learning.serving.export",
        "anomalies:result borders:cut_points classifiers:pushed columns:scale limits:plan names:pushed "
        "rating:evaluation rows:sample_inputs strings:screening trial:probe",
    ),
    "fog_learning.inference.columns": "fog_learning.data.requests.served_columns",
    **_moved(
        "fog_learning.inference",
        "fog_learning.serving.inference",
        "answered:request_sample cutting:split_settings ops:op_table passing:split_messages texts:messages",
    ),
    **_moved(
        "fog_learning.inference",
        "fog_learning.serving.runtime",
        "advancing:block_ops computing:model_ops joining:block_ops",
    ),
    **_moved(
        "fog_learning.job",
        "fog_learning.features",
        "anomalies checks:basics learner_checks:learner metrics train_options window_checks:basics",
    ),
    **_moved(
        "fog_learning.job",
        "fog_learning.job",
        "adaptation:sections arrivals:sections asynchrony:sections drift:drift_settings export:export_job "
        "idle:ineffective_keys own_models:sections place:node_profile public:sections registered:registry_model "
        "retrain:retraining schedule:lr_schedule scheme:compression_scheme shared:sections weights:base_weights",
    ),
    "fog_learning.job.groups": "fog_learning.models.groups",
    **_moved("fog_learning.job", "fog_learning.validation", "effects:job_warnings reading:job_reader startable"),
    **_moved(
        "fog_learning.joint",
        "fog_learning.research.vertical",
        "member:members pace:step_schedule rollcall:junction segment:members source:members",
    ),
    "fog_learning.methods.base": "fog_learning.core.method",
    **_moved("fog_learning.methods", "fog_learning.core.costs", "demands needs:demands"),
    **_moved("fog_learning.methods", "fog_learning.protocols.rounds", "alarm:timers rounds:quorum_and_deadline"),
    **_moved("fog_learning.methods", "fog_learning.protocols.tree", "agreement:consensus_head mixing:consensus_member"),
    **_moved(
        "fog_learning.methods", "fog_learning.research", "centralized distill fcddt fmtl fpl marl network_aware split"
    ),
    "fog_learning.methods.fcddt_front": "fog_learning.research.fcddt.front",
    **_moved(
        "fog_learning.methods.centralized",
        "fog_learning.research.centralized",
        "demands:costs source:center traffic:costs",
    ),
    **_moved(
        "fog_learning.methods.distill",
        "fog_learning.research.distill",
        "costs:method plan:method server:machines student:machines",
    ),
    "fog_learning.methods.export.converter": "fog_learning.methods.export.method",
    **_moved("fog_learning.methods.fcddt", "fog_learning.research.fcddt", "demands:costs state:trunk traffic:costs"),
    **_moved("fog_learning.methods.fmtl", "fog_learning.research.fmtl", "costs:method server:machines solver:machines"),
    "fog_learning.methods.fog.residuals": "fog_learning.methods.fog.aggregator",
    **_moved("fog_learning.methods.fog", "fog_learning.protocols.tree", "coding:compressed secure"),
    **_moved("fog_learning.methods.gossip", "fog_learning.methods.gossip", "collection:final_model copies:method"),
    "fog_learning.methods.gossip.evaluation": "fog_learning.protocols.evaluator.federated",
    **_moved("fog_learning.methods.marl", "fog_learning.research.marl", "rows:op_table state:messages"),
    "fog_learning.methods.marl.ops.errors": "fog_learning.research.marl.ops.td_error",
    **_moved(
        "fog_learning.methods.serve", "fog_learning.methods.serve", "remembered:entry shadowing:entry ways:chains"
    ),
    **_moved("fog_learning.models", "fog_learning.core", "card:model_card layout:model_card version1:model_card_v1"),
    **_moved(
        "fog_learning.models",
        "fog_learning.models",
        "branched:build drawn:initial_weights imported:module_cuts own:custom_checks shipped:user_code",
    ),
    **_moved("fog_learning.models", "fog_learning.serving.results", "learner_result:learner loaded result_file"),
    **_moved(
        "fog_learning.movement",
        "fog_learning.protocols.offload.movement",
        "closed:theory eras:lost_rows figures:costs prices:duals settings:descriptor stock:row_queue",
    ),
    **_moved("fog_learning.ops", "fog_learning.compression", "coded:vectors compress:ops"),
    **_moved("fog_learning.ops", "fog_learning.core", "arrays first:init_op row:op values:torch_weights"),
    "fog_learning.ops.pulled": "fog_learning.methods.ditto.ops",
    "fog_learning.ops.meta": "fog_learning.methods.per_fedavg.ops",
    "fog_learning.ops.buffered": "fog_learning.protocols.buffered.ops",
    **_moved("fog_learning.ops", "fog_learning.protocols.offload.movement", "moving:row_ops planning:planner_ops"),
    "fog_learning.ops.sharing": "fog_learning.protocols.offload.sharing.ops",
    **_moved("fog_learning.ops", "fog_learning.protocols.tree.ops", "consensus public:public_copies"),
    **_moved("fog_learning.ops", "fog_learning.research", "cut:segments passes:segments"),
    "fog_learning.ops.union": "fog_learning.research.centralized.ops",
    **_moved("fog_learning.ops", "fog_learning.research.distill.ops", "outputs:consensus students:student"),
    "fog_learning.ops.split": "fog_learning.research.fcddt.ops",
    **_moved(
        "fog_learning.ops", "fog_learning.research.fmtl.ops", "dual:dual_ascent dual_rows:solver relation:relations"
    ),
    **_moved("fog_learning.ops", "fog_learning.research.vertical.ops", "joint:training joint_rating:evaluation"),
    **_moved(
        "fog_learning.ops", "fog_learning.strategies", "average:fedavg axpy:fedavg combine:robust vetting:update_checks"
    ),
    **_moved(
        "fog_learning.ops",
        "fog_learning.training",
        "adapt:adaptation evaluate:ops losses optimise:optimizers parcels:packed_rows train:ops",
    ),
    "fog_learning.privacy.trial": "fog_learning.privacy.noise",
    "fog_learning.protocols.vertical": "fog_learning.research.vertical",
    **_moved(
        "fog_learning.protocols.rounds",
        "fog_learning.protocols.rounds",
        "adapting:adapted_metrics alarm:timers closing:quorum_and_deadline granting:link_grants origin:result_origin "
        "resting:slow_members sums:step_sums valuation:contributions",
    ),
    **_moved(
        "fog_learning.protocols.star",
        "fog_learning.protocols.star",
        "personal:personalised secure:server_channel trainers:participants",
    ),
    **_moved(
        "fog_learning.protocols.tree",
        "fog_learning.protocols.tree",
        "agreement:consensus_head calling:round_call intake:update_intake mixing:consensus_member places:subtrees "
        "public:share_channel tradeoff:mode_choice",
    ),
    "fog_learning.protocols.vertical.pace": "fog_learning.research.vertical.step_schedule",
    **_moved("fog_learning.rater", "fog_learning.protocols.evaluator", "messages:remote task:descriptor"),
    "fog_learning.reinforcement.plan": "fog_learning.research.marl.plan",
    "fog_learning.reinforcement.errors": "fog_learning.research.marl.ops.td_error",
    "fog_learning.rounds.ledger": "fog_learning.core.round_log",
    **_moved(
        "fog_learning.rounds",
        "fog_learning.core.evaluation",
        "formula:metric_formula metrics:job_metrics rating:evaluation_sums scores:anomaly_scores "
        "worth:source_contributions",
    ),
    **_moved(
        "fog_learning.rounds",
        "fog_learning.protocols.rounds",
        "adapting:adapted_metrics alarm:timers closing:quorum_and_deadline conduct:strikes granting:link_grants "
        "importance:sampling origin:result_origin resting:slow_members sums:step_sums valuation:contributions",
    ),
    **_moved("fog_learning.rounds", "fog_learning.strategies", "batching:commands merging:commands"),
    "fog_learning.serving.drift": "fog_learning.serving.drift_statistics",
    "fog_learning.serving.export_backend": "fog_learning.serving.export.backend",
    **_moved("fog_learning.serving", "fog_learning.serving.runtime", "onnx_backend session_backend:backend"),
    "fog_learning.serving.exits.confidence": "fog_learning.serving.inference.scores",
    **_moved("fog_learning.serving.export", "fog_learning.serving.export", "borders:cut_points trial:probe"),
    **_moved(
        "fog_learning.serving.inference",
        "fog_learning.serving.inference",
        "answered:request_sample cutting:split_settings ops:op_table passing:split_messages",
    ),
    **_moved(
        "fog_learning.serving.inference", "fog_learning.serving.runtime", "advancing:block_ops computing:model_ops"
    ),
    **_moved("fog_learning.star", "fog_learning.compression", "server_coding:channel trainer_coding:channel"),
    "fog_learning.star.settings": "fog_learning.core.round_settings",
    **_moved(
        "fog_learning.star",
        "fog_learning.protocols.star",
        "coded_messages:messages counted:server own_state:trainer personal:personalised rounds:server "
        "secure:server_channel trainer_ops:trainer trainers:participants",
    ),
    "fog_learning.star.averaging": "fog_learning.strategies.commands",
    **_moved("fog_learning.strategies", "fog_learning.strategies", "private:dp_fedavg validation:update_checks"),
    **_moved(
        "fog_learning.tables",
        "fog_learning.data.tables.reader",
        "dialect:delimited layout:header_detection limits:source spelling:field_values",
    ),
    "fog_learning.training.counts": "fog_learning.core.evaluation.class_counts",
    "fog_learning.training.segments": "fog_learning.research.segments",
    **_moved(
        "fog_learning.training", "fog_learning.training", "pacing:throttling restoring:learner supervised:local_loop"
    ),
    **_moved("fog_learning.training", "fog_learning.training.dp", "dp_sgd:sgd row_isolation row_norms"),
    **_moved(
        "fog_learning.training",
        "fog_learning.training.flower",
        "flower_module:module flower_privacy:privacy flower_release:releases flower_server:server "
        "flower_strategy:strategy",
    ),
    **_moved(
        "fog_learning.training",
        "fog_learning.training.process",
        "breakpoints child export_trial:export_dry_run launch libraries output:parent pipe project_modules "
        "strategy_child terminal",
    ),
    **_moved(
        "fog_learning.training",
        "fog_learning.training.torch_learner",
        "torch_checks:checks torch_counts:private_evaluation torch_example:example_input "
        "torch_loaders:loaders torch_loop:loop",
    ),
    **_moved(
        "fog_learning.training.backends",
        "fog_learning.training.backends",
        "outline:model_outline plain:numpy sets:datasets",
    ),
    **_moved("fog_sim", "fog_lab", "campaign:campaigns experiments:papers"),
    "fog_sim.chaos": "fog_lab.campaigns.chaos",
    **_moved("fog_sim", "fog_lab.testbed", "bad_link secure_sum"),
    **_moved(
        "fog_sim",
        "fog_sim",
        "checker:model_checker direct:direct_calls exact:exact_consensus garbage:garbage_collector "
        "kernel:virtual_time keys:identities lane:interfaces parent:parent_version tracks:position_traces",
    ),
    **_moved(
        "fog_sim.campaign",
        "fog_lab.campaigns",
        "blocks:split_model clients:serving_clients paused:pausing split:split_serving",
    ),
    **_moved(
        "fog_sim.campaign",
        "fog_lab.campaigns.oracles",
        "books:base buffered carried:compressed_tree coded:compressed_star copies:compressed_gossip "
        "cut:split_training distilled:distillation duals:dual_ascent granted:granted_uplink last_models:gossip_result "
        "learners link_oracles:links moving_rows oracles:base personal:personalised private:privacy rows:moving_rows "
        "sampled:sampling senders:error_feedback shared:shared_rows sites:asynchronous_fog superposed:over_the_air "
        "teams traced:traced_learner vectors",
    ),
    **_moved("fog_sim.experiments", "fog_lab.papers.attacks", "hostile leakage leakage_attacks"),
    **_moved(
        "fog_sim.experiments",
        "fog_lab.papers.compression",
        "compression:codecs compression_auto:auto compression_runs:runs distill distill_runs",
    ),
    **_moved(
        "fog_sim.experiments",
        "fog_lab.papers.fcddt",
        "fcddt_fig7:fig7 fcddt_fig8:fig8 fcddt_table2:table2 fcddt_table3:table3 fcddt_table4:table4 "
        "mixed_traffic training",
    ),
    **_moved(
        "fog_sim.experiments",
        "fog_lab.papers.fog",
        "fog_accuracy:accuracy fog_cache:cache fog_contributions:contributions fog_costs:costs fog_error:error "
        "fog_grid:grid fog_live:live fog_mobility:mobility fog_trees:trees fog_vs_fl",
    ),
    **_moved(
        "fog_sim.experiments",
        "fog_lab.papers.fpl",
        "fpl_costs:costs fpl_fig5:fig5 fpl_fig6:fig6 fpl_learning:learning fpl_noisy:noisy "
        "fpl_runs:runs fpl_table1:table1",
    ),
    **_moved(
        "fog_sim.experiments",
        "fog_lab.papers.inference",
        "early_exit early_exit_runs split_inference split_runs split_setting split_world",
    ),
    **_moved(
        "fog_sim.experiments",
        "fog_lab.papers.marl",
        "marl_agents:agents marl_optimum:optimum marl_runs:runs marl_starts:starts marl_uav:uav",
    ),
    **_moved(
        "fog_sim.experiments",
        "fog_lab.papers.network_aware",
        "naware_fig5:fig5 naware_fig6:fig6 naware_fig7:fig7 naware_fig8:fig8 naware_fleet:fleet "
        "naware_learning:learning naware_runs:runs naware_scale:scale naware_solvers:solvers naware_table2:table2 "
        "naware_table3:table3 naware_theorems:theorems",
    ),
    **_moved(
        "fog_sim.experiments",
        "fog_lab.papers.personalised",
        "fmtl_har fmtl_runs har personal:adaptation personal_runs:adaptation_runs",
    ),
    **_moved(
        "fog_sim.experiments", "fog_lab.papers.stragglers", "fedbuff fedbuff_runs fog_async local_steps participation"
    ),
    **_moved(
        "fog_sim.experiments",
        "fog_lab.papers.wireless",
        "aircomp wireless_factors:factors wireless_runs:runs wireless_scheduling:scheduling",
    ),
    "fog_sim.radio.assignment": "fog_sim.radio.scheduler",
    **_moved("fogctl", "fogctl", "mended_learner:learner_override team:marl_replay verbs:commands"),
    **_moved("fogctl", "fogctl.commands", "doctor methods models:model_zoo nodes topology validate"),
    **_moved(
        "fogctl",
        "fogctl.prediction",
        "answers local_model media_rows raw_rows request_rows rows:request_rows served_answers sound_rows",
    ),
    "fogctl.output": "fogctl.show.output",
    **_moved(
        "fogctl",
        "foglearn",
        "client files fleet following:job_polling inference module_source:registry result settings "
        "signer:client silence:client",
    ),
    **_moved("fogctl", "foglearn.fleet", "local_fleet tap:traffic_counter"),
    "fogctl.fleet.testbed": "fog_lab.papers.inference.split_fleet",
    "fogctl.fleet.tls_fleet": "fog_lab.testbed.tls_fleet",
    **_moved("fogctl.fleet", "foglearn.demo", "loop_demo:retraining_loop proxy:bad_network unequal:unequal_fleet"),
    **_moved("fogctl.fleet", "foglearn.fleet", "embedded:embedded_broker roster:config_edits tap:traffic_counter"),
    **_moved("fogctl.show", "fogctl.show", "rows:row_movement written:result_files"),
    **_moved(
        "fogctl.verbs", "fogctl.commands", "models:model_zoo pull:registry push:registry supplied:v1_result_options"
    ),
    **_moved(
        "foglearn",
        "foglearn",
        "bundled:bundled_files following:job_polling module_source:registry signer:client silence:client",
    ),
    "foglearn.fleet.testbed": "fog_lab.papers.inference.split_fleet",
    "foglearn.fleet.tls_fleet": "fog_lab.testbed.tls_fleet",
    **_moved("foglearn.fleet", "foglearn.demo", "loop_demo:retraining_loop proxy:bad_network unequal:unequal_fleet"),
    **_moved("foglearn.fleet", "foglearn.fleet", "embedded:embedded_broker roster:config_edits tap:traffic_counter"),
    "fog_learning.protocols.star.demands": "fog_learning.protocols.star.requirements",
    "fog_learning.star.demands": "fog_learning.protocols.star.requirements",
    "fog_learning.compression.auto.ladder": "fog_learning.compression.auto.cost_model",
    "fog_learning.choosing.ladder": "fog_learning.compression.auto.cost_model",
    "fog_learning.methods.serve.parts": "fog_learning.methods.serve.block_loader",
    "fog_agent.worker.table_trust": "fog_agent.worker.desired_job_verifier",
    "fog_learning.training.process.export_trial": "fog_learning.training.process.export_dry_run",
    "fog_learning.serving.export.trial_run": "fog_learning.serving.export.probe",
    "fog_learning.export.trial_run": "fog_learning.serving.export.probe",
    "foglearn.export_trials": "foglearn.export_dry_run_cache",
    "foglearn.fleet.byte_tap": "foglearn.fleet.traffic_counter",
    "fogctl.fleet.byte_tap": "foglearn.fleet.traffic_counter",
    "fog_lab.papers.stage": "fog_lab.papers.fixed_fleet",
    "fog_sim.experiments.stage": "fog_lab.papers.fixed_fleet",
}
"""Maps a module that no longer exists to the module that now has its names.

The row of a package also applies to all modules inside it.
"""

BECAME_PACKAGES: Final[dict[str, str]] = {
    "fog_agent.daemon": "fog_agent.daemon.service",
    "fog_common.runtime.checkpoints": "fog_common.runtime.checkpoints.record",
    "fog_common.runtime.host": "fog_common.runtime.host.host",
    "fog_common.wire.serving": "fog_common.wire.serving.deployment",
    "fog_coordinator.state.jobs": "fog_coordinator.state.jobs.job",
    "fog_coordinator.state.nodes": "fog_coordinator.state.nodes.node",
    "fog_learning.data.images": "fog_learning.data.images.folders",
    "fog_learning.data.series": "fog_learning.data.series.timeline",
    "fog_learning.data.tables": "fog_learning.data.tables.dataset",
    "fog_learning.training.flower": "fog_learning.training.flower.client",
    "fog_learning.training.process": "fog_learning.training.process.parent",
    "fog_learning.training.torch_learner": "fog_learning.training.torch_learner.learner",
}
"""Maps a former module whose name now belongs to a package to the module that has its names.

The package must call `deprecation.alias_deprecated_names`.
"""

NAMES: Final[dict[str, str | Kept | Gone]] = {
    **_moved("fog_agent.http.columns", "fog_agent.shared.captured_rows", "ID_CHARS:MAX_ID_CHARS short_id"),
    **_moved("fog_agent.http.request", "fog_agent.shared.captured_rows", "ID_CHARS:MAX_ID_CHARS short_id"),
    **_moved("fog_agent.monitor.feedback", "fog_agent.shared.captured_rows", "LabelOutcome LabelResult"),
    "fog_agent.store.JobStore": "fog_agent.worker.checkpoint_store.CheckpointStore",
    "fog_agent.worker.RETRY_SAVE_S": "fog_agent.worker.checkpoint_queue.RETRY_S",
    **_moved("fog_agent.worker", "fog_agent.worker.core", "LEAST_S:MIN_REPORT_INTERVAL_S REPORT_S:REPORT_INTERVAL_S"),
    **_moved("fog_agent.worker", "fog_agent.worker.threads", "MEMORY_S:RSS_READ_INTERVAL_S Worker main"),
    "fog_agent.worker.Workbench": "fog_learning.core.backend.Backend",
    "fog_agent.worker.diary.Diary": "fog_agent.worker.log_lines.ProgressLog",
    "fog_agent.worker.disk.DiskThread": "fog_agent.worker.checkpoint_store.CheckpointThread",
    "fog_agent.worker.odometer.Odometer": "fog_agent.worker.counters.UsageCounter",
    "fog_agent.worker.saving.Saving": "fog_agent.worker.checkpoint_queue.CheckpointQueue",
    "fog_agent.worker.store.JobStore": "fog_agent.worker.checkpoint_store.CheckpointStore",
    **_moved(
        "fog_agent.worker.threads",
        "fog_common.system.heap",
        "KEPT_BYTES:TRIM_THRESHOLD_BYTES MAPPED_BYTES:MMAP_THRESHOLD_BYTES",
    ),
    "fog_agent.worker.warrant.Warrant": "fog_agent.worker.desired_job_verifier.DesiredJobVerifier",
    "fog_common.bus.memory.MemoryBroker": Gone(
        "it served only foglearn's own tests; use `foglearn.Fleet` or the simulator"
    ),
    "fog_common.bus.memory.MemoryBus": Gone(
        "it served only foglearn's own tests; use `foglearn.Fleet` or the simulator"
    ),
    "fog_common.copies.Copies": "fog_common.runtime.replicas.replication.Replication",
    "fog_common.energy.model.JoulesPerByte": Kept(
        "fog_common.energy.deprecated.JoulesPerByte", "fog_common.energy.hardware.RADIOS"
    ),
    "fog_common.energy.model.modelled": Kept(
        "fog_common.energy.deprecated.modelled", "EnergyConfig.model(tier).work(...)"
    ),
    "fog_common.energy.radios.LTE": Kept("fog_common.energy.deprecated.LTE", "fog_common.energy.hardware.LTE"),
    "fog_common.energy.radios.OLD_WIFI": Kept(
        "fog_common.energy.deprecated.OLD_WIFI", "fog_common.energy.hardware.OLD_WIFI"
    ),
    "fog_common.energy.radios.Radio": Kept("fog_common.energy.deprecated.Radio", "fog_common.energy.hardware.Radio"),
    "fog_common.energy.radios.WIFI": Kept("fog_common.energy.deprecated.WIFI", "fog_common.energy.hardware.WIFI"),
    "fog_common.energy.radios.radio": Kept("fog_common.energy.deprecated.radio", "fog_common.energy.hardware.Radio"),
    **_moved("fog_common.machine", "fog_common.runtime.ref_traversal", "map_refs refs_in"),
    "fog_common.mail.Mail": "fog_common.runtime.delivery.unacknowledged.HostOutbox",
    "fog_common.metrics.OP_FAMILIES": Kept(
        "fog_common.telemetry.deprecated.OP_FAMILIES", "fog_learning.core.op.Op.family"
    ),
    "fog_common.metrics.REFUSED_UPDATES": Kept("fog_common.telemetry.deprecated.REFUSED_UPDATES", "Measure.reason"),
    **_moved("fog_common.runtime.computes", "fog_common.runtime.host.host", "end:_end_op ran:_store_outputs"),
    "fog_common.runtime.copies.Copies": "fog_common.runtime.replicas.replication.Replication",
    "fog_common.runtime.hosted.Hosted": "fog_common.runtime.host.state.HostState",
    "fog_common.runtime.mail.Mail": "fog_common.runtime.delivery.unacknowledged.HostOutbox",
    "fog_common.runtime.past.Past": "fog_common.runtime.host.task.ReplayLog",
    "fog_common.runtime.patience.Patience": "fog_common.runtime.replicas.timeouts.ProgressTimeouts",
    "fog_common.runtime.reception.Reception": "fog_common.runtime.host.serving.ServingHandler",
    "fog_common.runtime.shelf.Shelf": "fog_common.runtime.checkpoints.index.CheckpointIndex",
    "fog_common.runtime.unheard.Unheard": "fog_common.runtime.delivery.undelivered.UndeliveredMessages",
    "fog_common.shelf.Shelf": "fog_common.runtime.checkpoints.index.CheckpointIndex",
    "fog_common.unheard.Unheard": "fog_common.runtime.delivery.undelivered.UndeliveredMessages",
    "fog_coordinator.accounts.ration.Ration": "fog_coordinator.security.rate_limit.RateLimit",
    "fog_coordinator.letters.Letters": "fog_coordinator.messaging.result_intake.ResultIntake",
    "fog_coordinator.lifecycle.docket.Docket": "fog_coordinator.fleet.fleet_state.FleetState",
    "fog_coordinator.placement.places.task_state": "fog_coordinator.state.jobs.worker_reports.task_state",
    "fog_coordinator.placement.steady.Steady": "fog_coordinator.planning.hysteresis.Hysteresis",
    "fog_coordinator.serving.wording.chain_text": "fog_coordinator.serving.split_choice.describe_chain",
    "fog_coordinator.shell.app.GATHER_S": "fog_coordinator.shell.leadership.BATCH_DELAY_S",
    "fog_coordinator.state.book.Book": "fog_coordinator.state.jobs.job_table.JobTable",
    **_moved(
        "fog_coordinator.state.broker_users",
        "fog_coordinator.security.user_directories",
        "COMMANDS:COMMAND_TOPIC RESPONSES:RESPONSE_TOPIC USERS_PER_BATCH",
    ),
    "fog_coordinator.state.story.workers_of": "fog_coordinator.state.jobs.worker_reports.workers_of",
    **_moved(
        "fog_learning.backend.onnx",
        "fog_learning.serving.inference.onnx_sessions",
        "FATAL:LOG_LEVEL_FATAL RUNTIME_NAMES",
    ),
    "fog_learning.backend.sessions.NOMINAL_FLOPS": "fog_learning.serving.runtime.onnx_backend.NOMINAL_FLOPS",
    "fog_learning.buffered.coding.BufferCoding": Gone(
        "protocols compress through a channel; see fog_learning.compression.channel"
    ),
    "fog_learning.buffered.coding.TurnCoding": Gone(
        "protocols compress through a channel; see fog_learning.compression.channel"
    ),
    "fog_learning.buffered.costs.demands": Kept("fog_learning.deprecated.demands", "Method.variant(job).demands"),
    "fog_learning.buffered.descriptor.build": Kept("fog_learning.deprecated.build", "Method.variant(job).build"),
    "fog_learning.buffered.descriptor.check": Kept("fog_learning.deprecated.check", "Method.variant(job).check"),
    "fog_learning.choosing.checks.check_compression": "fog_learning.features.compression.check_compression",
    "fog_learning.clusters.coded_messages.slot_of": Kept("fog_learning.deprecated.slot_of", "int(key)"),
    "fog_learning.clusters.head_coding.HeadCoding": "fog_learning.protocols.tree.compressed.CompressedHeadChannel",
    "fog_learning.clusters.intake.Vetted": "fog_learning.protocols.tree.update_intake.UpdateIntake",
    "fog_learning.clusters.member_coding.MemberCoding": (
        "fog_learning.protocols.tree.compressed.CompressedMemberChannel"
    ),
    "fog_learning.compression.descriptor.allowing": Kept(
        "fog_learning.deprecated.allowing", "fog_learning.compression.channel.decode_update_op"
    ),
    "fog_learning.compression.link_bytes.check_compression": "fog_learning.features.compression.check_compression",
    "fog_learning.core.job_checks.adaptive.keeps_first_tree": "fog_learning.features.topology.key_that_pins_tree",
    "fog_learning.core.job_checks.privacy.too_few_for_a_group": (
        "fog_learning.features.secure_aggregation.too_few_nodes_reason"
    ),
    "fog_learning.data.Scale": "fog_common.wire.data.inputs.Scale",
    **_moved(
        "fog_learning.data",
        "fog_learning.data.known",
        "DATASETS DatasetEntry known_shape known_test_examples known_value_bytes",
    ),
    **_moved("fog_learning.data", "fog_learning.data.loading", "load_dataset unpacked:innermost_folder"),
    "fog_learning.data.doubts.doubts": "fog_learning.data.tables.label_warnings.likely_label_mistakes",
    "fog_learning.data.images.GREY": "fog_learning.data.images.pixels.GREY_MODES",
    "fog_learning.data.moments.CHUNK_VALUES": "fog_learning.data.lazy.BLOCK_VALUES",
    "fog_learning.job.refuse_idle": "fog_learning.job.ineffective_keys.refuse_ineffective_keys",
    **_moved(
        "fog_learning.job",
        "fog_learning.job.sections",
        "Budgets Count Data Evaluation Fraction Job:JobFile Layer MAX_NODES Nodes NotNegative:NonNegative "
        "Partition Placing:PlacementSection Positive Privacy Resources Select:NodeSelector Stragglers Topology "
        "Train Weights:Prices job_spec",
    ),
    "fog_learning.job.aggregation.applied": Kept(
        "fog_learning.deprecated.applied", "fog_learning.job.aggregation.byzantine_tolerance"
    ),
    "fog_learning.job.check": Kept("fog_learning.deprecated.check_job", "fog_learning.validation.job_reader.job_from"),
    "fog_learning.job.check_topology": Gone(
        "fog_learning.validation.job_reader.job_from checks the topology with the rest of a job"
    ),
    "fog_learning.job.checks.refuse_rule": "fog_learning.features.aggregation.check_decentralised_rule",
    "fog_learning.job.learner_checks.with_project": Gone(
        "fog_learning.validation.job_reader.load_job makes the path of a project absolute"
    ),
    "fog_learning.job.window_checks.refuse_rule": "fog_learning.features.aggregation.check_decentralised_rule",
    "fog_learning.joint.costs.rated": "fog_learning.research.vertical.costs.collects_parameters",
    "fog_learning.joint.rollcall.RollCall": "fog_learning.research.vertical.junction.JunctionTask",
    **_moved(
        "fog_learning.methods",
        "fog_learning.core.registry",
        "GROUP:ENTRY_POINT_GROUP METHODS Methods:MethodRegistry OF_JOBS:JOB_GAUGES method_of "
        "own_terms:personalised_model_policy plan_of",
    ),
    "fog_learning.methods.OF_DATA": "fog_learning.features.basics.DATASET_ONLY_KEYS",
    **_moved("fog_learning.methods", "fog_learning.validation.job_reader", "resolve_method rounds_of"),
    "fog_learning.methods.ditto.method.RATE": "fog_learning.methods.ditto.method.EVALUATE_OP",
    "fog_learning.methods.fcddt.state.TrunkState": "fog_learning.research.fcddt.trunk.Trunk",
    "fog_learning.methods.fedavg.method.ASYNCHRONOUS": Kept(
        "fog_learning.deprecated.ASYNCHRONOUS", "METHOD.variant(job)"
    ),
    "fog_learning.methods.fedavg.method.variant": Kept("fog_learning.deprecated.variant", "METHOD.variant"),
    "fog_learning.methods.fmtl.server.RelatingServer": "fog_learning.research.fmtl.machines.MultiTaskServer",
    "fog_learning.methods.fog.coding.check_coding": "fog_learning.methods.fog.method._check_compression",
    "fog_learning.methods.fog.coding.InnerCoding": Gone(
        "protocols compress through a channel; see fog_learning.compression.channel"
    ),
    "fog_learning.methods.fog.coding.LeafCoding": Gone(
        "protocols compress through a channel; see fog_learning.compression.channel"
    ),
    "fog_learning.methods.fog.coding.RootCoding": Gone(
        "protocols compress through a channel; see fog_learning.compression.channel"
    ),
    "fog_learning.methods.fog.coding.TreeCodecs": Gone(
        "protocols compress through a channel; see fog_learning.compression.channel"
    ),
    "fog_learning.methods.fog.coding.without_models": Gone(
        "protocols compress through a channel; see fog_learning.compression.channel"
    ),
    **_moved(
        "fog_learning.methods.fog.residuals", "fog_learning.methods.fog.aggregator_channel", "HeadResidual KeptResidual"
    ),
    "fog_learning.methods.fog.residuals.TreeReceipts": Gone(
        "protocols compress through a channel; see fog_learning.compression.channel"
    ),
    "fog_learning.methods.needs.fedavg": "fog_learning.protocols.star.requirements.requirements",
    "fog_learning.methods.needs.centralized": "fog_learning.research.centralized.costs.requirements",
    "fog_learning.methods.needs.fcddt": "fog_learning.research.fcddt.costs.requirements",
    "fog_learning.methods.needs.NEEDS": Kept(
        "fog_learning.deprecated.NEEDS", "fog_learning.core.registry.METHODS[name].demands"
    ),
    "fog_learning.methods.needs.Needs": Kept(
        "fog_learning.deprecated.Needs", "the type of fog_learning.core.method.Method.demands"
    ),
    "fog_learning.movement.eras.Eras": "fog_learning.protocols.offload.movement.lost_rows.LostTrainers",
    **_moved(
        "fog_learning.movement.stock",
        "fog_learning.protocols.offload.movement.row_queue",
        "Begun:RoundRows Held:HeldRows Lot:PortionKey Sent:SentTransfer Stock:RowQueue",
    ),
    "fog_learning.ops.average.server_opt": "fog_learning.strategies.server_optimizers.server_opt",
    "fog_learning.ops.combine.clipped": Kept("fog_learning.deprecated.clipped", "foglearn.ClippedMean"),
    "fog_learning.ops.combine.krum": Kept("fog_learning.deprecated.krum", "foglearn.Krum"),
    "fog_learning.ops.sharing.SharedRows": "fog_learning.training.packed_rows.SharedRows",
    "fog_learning.rater.messages.RATER": "fog_learning.protocols.evaluator.remote.EVALUATOR",
    **_moved(
        "fog_learning.rater.remote",
        "fog_learning.protocols.evaluator.remote",
        "RemoteRating:RemoteEvaluation rated_remotely:evaluated_remotely",
    ),
    "fog_learning.rater.task.Rater": "fog_learning.protocols.evaluator.descriptor.Evaluator",
    "fog_learning.rounds.conduct.Conduct": "fog_learning.protocols.rounds.strikes.StrikeCounter",
    "fog_learning.serving.export.files.COPIES": "fog_learning.serving.export.memory.LOAD_COPIES",
    **_moved(
        "fog_learning.serving.onnx_backend",
        "fog_learning.serving.inference.onnx_sessions",
        "CpuGraph FATAL:LOG_LEVEL_FATAL RUNTIME_NAMES built_providers runtime_session session_options",
    ),
    "fog_learning.serving.session_backend.NOMINAL_FLOPS": "fog_learning.serving.runtime.onnx_backend.NOMINAL_FLOPS",
    "fog_learning.star.averaging.averaging": Gone(
        "protocols compress through a channel; see fog_learning.compression.channel"
    ),
    **_moved(
        "fog_learning.star.counted",
        "fog_learning.research.network_aware.machines",
        "SUMS:MAX_SUMMED_METRICS summed:sum_trainer_metrics",
    ),
    "fog_learning.star.descriptor.idle_at_server": Kept(
        "fog_learning.deprecated.idle_at_server", "plan.idle_optimizer_keys()"
    ),
    "fog_learning.star.own_state.OwnState": "fog_learning.protocols.star.trainer.Trainer",
    "fog_learning.star.rounds.ServerRounds": "fog_learning.protocols.star.server.Server",
    "fog_learning.star.server_coding.ServerCoding": Gone(
        "protocols compress through a channel; see fog_learning.compression.channel"
    ),
    "fog_learning.star.trainer_coding.TrainerCoding": Gone(
        "protocols compress through a channel; see fog_learning.compression.channel"
    ),
    **_moved("fog_sim.chaos", "fog_lab.campaigns.inspector", "MAX_BACKLOG Outcome:ScheduleOutcome"),
    "fog_sim.experiments.base.Column": "fog_lab.papers.fcddt.training.Column",
    "fog_sim.links.Link": Kept("fog_sim.deprecated.Link", "fog_sim.links.LinkModel"),
    "fogctl.following.follow": "fogctl.watching.follow_job",
    "fogctl.result.written_lines": "fogctl.show.result_files.result_file_lines",
    "fogctl.verbs.infer.ask_served": "fogctl.prediction.served_answers.query_served_model",
    **_moved("fogctl.verbs.serving", "fogctl.serving_job", "SELECTORS:SELECT_KEYS with_selection:with_node_selection"),
    **_renamed("fog_agent.worker.monitor.sampling", "Sampler:CaptureSampler"),
    **_renamed("fog_common.privacy.ledger", "LedgerFolder:FolderLedgerStore"),
    **_renamed(
        "fog_common.runtime.machine",
        "Carrying:InlineTensorMessage Cast:Broadcast Close:CloseRound Failed:OpFailed Measure:ReportMetric "
        "Numbers:Metrics Ran:OpCompleted Rewind:RollBack Rewound:Restored Run:RunOp Save:SaveCheckpoint "
        "WakeAt:SetTimer Woke:TimerFired",
    ),
    **_renamed(
        "fog_common.telemetry.metrics",
        "ACK_LE:ACK_BUCKET_BOUNDS ACK_SUM:ACK_SUM_COUNTER BY_NAME:METRICS_BY_NAME Part:SeriesSpec "
        "ROUND_LE:ROUND_BUCKET_BOUNDS SOURCES:ENERGY_SOURCES UNDIVIDED:UNKNOWN_USE USES:ENERGY_USES "
        "add_node:add_node_samples add_worker:add_worker_samples bucket:bucket_index joules:joules_counter "
        "parts:series_specs",
    ),
    **_renamed("fog_coordinator.state.serving.rollout_gates", "label_results:label_gate_results"),
    **_renamed("fog_learning.core.costs.demands", "Demands:Requirements"),
    **_renamed("fog_learning.core.method", "Headline:PrimaryMetric RATING:EVALUATION_METRICS"),
    **_renamed("fog_learning.core.op", "Work:Workload"),
    **_renamed("fog_learning.core.round_log", "Ledger:RoundLog"),
    **_renamed("fog_learning.data.contents", "contents:describe_dataset"),
    **_renamed("fog_learning.job.ineffective_keys", "Idle:IneffectiveKeys"),
    **_renamed("fog_learning.privacy.noise", "Mechanism:DpSgdMechanism"),
    **_renamed("fog_learning.protocols.secure.channel", "Opened:SumUnmasked"),
    **_renamed("fog_learning.serving.inference.request_sample", "Answered:AnsweredRequest"),
}
"""Maps an old class, function or constant to where it is now, if it was renamed or MODULES would not find it.

If the old module still exists, it must call `deprecation.alias_deprecated_names`.
"""


# The functions below rewrite the deprecated keys of the energy model, in an agent's configuration and in the
# simulator's `--links` file. `send_j` and `receive_j` are joules per byte, and `core_w` is the watts of one busy core.


def _non_negative_number(value: Any) -> float:
    if isinstance(value, bool) or not isinstance(value, int | float) or not value >= 0:
        raise ValueError("expected a number ≥ 0")
    return float(value)


def _radio_with_fixed_cost(joules_per_byte: Any) -> dict[str, float]:
    return dict.fromkeys(("send_j", "receive_j"), _non_negative_number(joules_per_byte))


JOULES_PER_BYTE: Final = {"lan": 1e-8, "wifi": 1.7e-6, "lte": 2.0e-6}
"""The defaults of the deprecated key `energy.joules_per_byte`, by the kind of network interface."""


def _rewrite_agent_joules_per_byte(by_link: Any, energy: dict[str, Any]) -> dict[str, Any]:
    if not isinstance(by_link, dict) or by_link.keys() - JOULES_PER_BYTE.keys():
        raise ValueError("expected a mapping with the keys lan, lte, wifi")
    link = energy.get("link", "lan")
    if not isinstance(link, str) or link not in JOULES_PER_BYTE:
        raise ValueError("this deprecated key needs link: lan, lte or wifi; remove it")
    # All values are converted, so that a wrong one is reported even if its link is not the one in use.
    radios = {name: _radio_with_fixed_cost(joules) for name, joules in (JOULES_PER_BYTE | by_link).items()}
    return {"link": radios[link]}


def _refuse_agent_joules_per_flop(joules_per_flop: Any, energy: dict[str, Any]) -> dict[str, Any]:
    raise ValueError(
        "only a --links file has this key; for an agent write core_w, the joules per FLOP times the FLOP/s of one core"
    )


def _rewrite_simulated_joules_per_byte(joules_per_byte: Any, link: dict[str, Any]) -> dict[str, Any]:
    if "radio" in link:
        raise ValueError("radio replaces this deprecated key; remove one of the two")
    return {"radio": _radio_with_fixed_cost(joules_per_byte)}


def _rewrite_simulated_joules_per_flop(joules_per_flop: Any, node: dict[str, Any]) -> dict[str, Any]:
    if "core_w" in node:
        raise ValueError("core_w replaces this deprecated key; remove one of the two")
    flops = node.get("flops", 4e9)
    if not isinstance(flops, int | float) or not flops > 0:
        raise ValueError("this key needs flops, a number > 0")
    return {"core_w": _non_negative_number(joules_per_flop) * flops}


KEYS: Final[dict[str, dict[str, str | Rewrite]]] = {
    "fog_common.energy.model.EnergyConfig": {
        "joules_per_byte": _rewrite_agent_joules_per_byte,
        "joules_per_flop": _refuse_agent_joules_per_flop,
    },
    "fog_sim.links.LinkModel": {"joules_per_byte": _rewrite_simulated_joules_per_byte},
    "fog_sim.links.NodeModel": {"joules_per_flop": _rewrite_simulated_joules_per_flop},
}
"""The deprecated keys of each configuration section, which is identified by the current name of its struct.

Each old key maps to its new name, or to a function that rewrites it.
"""
