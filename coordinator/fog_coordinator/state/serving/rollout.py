"""The rollout that switches a serving job to another model version: a pure state machine over its nodes' reports.

A canary *shadows* requests: the old version answers them, and the new one computes them too, for comparison. *Gates*
are the checks on that comparison (see `rollout_gates`). With a *label gate*, the versions' accuracy on labelled
examples decides instead. An operator may *promote* the version, which skips the gates. The *stable* version is the old
one until the rollout is done, and then the new one.

    phase          nodes that take part          event                               next phase
    exporting      none                          the export is ready                 canary; without canaries, loading
    canary         old answers, new shadows      the gates are passed, or promote    loading
    loading        old answers, new is loaded    all have loaded new                 switching
    switching      new answers, old is loaded    all answer with new                 done
    any of these                                 a gate or a node fails, or abort    rolling_back
    done           none                          rollback                            rolling_back
    rolling_back   old answers                   all have dropped new                rolled_back

These rules always hold:

- A node takes part only once its worker runs and reports, so that the new version is not blamed for a worker that was
  already broken.
- "All" means the nodes that are available, and at least one. Timeouts run only while a node is available.
- A node fails if it reports a failure, if its worker crashes `MAX_CRASHES` times, or if a load or a shadowed request
  takes `load_timeout_s`.
- A lost canary is replaced. If its replacement is lost too, the version may be taking nodes down, and is rolled back.
- A node that misses the switch is *lagging*. It keeps its version as a fallback until it answers with the stable one.
  If it fails to, it is *stuck*: it goes on answering with the fallback, without causing a rollback of the others, and
  enters the next rollout with that as its old version.
- Only reports of the current `attempt` count, a number that rises with each retry, and only the shadowed requests of
  canaries.
- The label gate keeps an *undecided* version in the canary phase, and tests again as labels arrive (`rollout_labels`).
  A version that passes, but is clearly worse on some node, always waits for an operator.
- With the gate on faults (`rollout_faults`), all nodes are canaries. If machines are held back, the rollout returns to
  `exporting` with another version.
- A node without room for both versions *swaps in place*. It is no canary, only fetches the files in `loading`, and
  drops the old version in `switching`. If no node has room, the rollout waits for an operator, unless its gate is that
  on faults and has none to test.

The rollout is stored with its job in the coordinator's database, so it continues after a crash of the coordinator.
"""

from __future__ import annotations

from collections.abc import Iterable, Mapping
from math import ceil
from typing import Annotated, Final, NamedTuple

from msgspec import UNSET, Meta, Struct, field
from msgspec.structs import replace

from fog_common.ids import Id
from fog_common.wire.api.rollouts import ENDED_ROLLOUT_PHASES, LabelGate, LabelVerdict, RolloutPhase, RolloutPolicy
from fog_common.wire.serving.deployment import ServingState, ShadowCounts
from fog_common.wire.serving.monitoring import MAX_COMPARED_ROWS, FaultTest, LabelCounts, MonitorState
from fog_common.wire.text import printable
from fog_common.wire.types import (
    MAX_FLEET_ITEMS,
    MAX_SAFE_INTEGER,
    Finite,
    FleetItems,
    FleetItemsBy,
    NonNegativeFloat,
    NonNegativeInt,
    ShortStr,
    Text,
)
from fog_coordinator.state.serving.rollout_faults import ConfirmedFaults, FaultGate
from fog_coordinator.state.serving.rollout_gates import (
    are_label_counts_plausible,
    are_shadow_counts_plausible,
    failed_gates,
    format_accuracies,
    sum_shadow_counts,
)
from fog_coordinator.state.serving.rollout_labels import (
    LabelsByNode,
    LabelTests,
    NodeLabels,
    examples_after_next_test,
    examples_until_next_test,
    find_worse_nodes,
    held_out_share,
    labels_for,
    total_counts,
)

SPARED_REASON: Final = "its link is metered, and nothing has changed for its machines"
MAX_CRASHES: Final = 2
"""The number of crashes of a node's worker at which the version is blamed. A single crash may have any cause."""
CANARY_LOST_AFTER_S: Final = 10.0
"""The absence after which a canary is replaced."""
CANARY_IDLE_AFTER_S: Final = 15.0
"""A canary that gets no first request for this long makes way for a node that has requests."""
MAX_REASON_CHARS: Final = 500
"""The length to which a node's reason for a failure is cut."""
MAX_PENDING_SHARE: Final = 0.05
"""A repeated test on labels waits while the canaries have more than this share of their rows yet to compare."""
RETEST_DELAY_S: Final = 20.0
"""How long a repeated test on labels waits once it is due, so that it sees a batch of labels on all nodes."""
MAX_REMEMBERED_VERSIONS: Final = 20
"""The number of versions whose tests on labels are passed on to the next rollout."""
FORWARD_PHASES: Final = ("exporting", "canary", "loading", "switching")
_NO_MONITOR: Final = MonitorState(label_counts=LabelCounts())


class NodeReport(NamedTuple):
    """What the coordinator knows about one node of the job."""

    available: bool
    """Whether the node is neither offline nor draining (preparing to leave)."""
    state: ServingState | None = None
    """The report of the node's task, or None if no task reports from there."""
    recent_requests: float = 0.0
    """The number of requests since the last call of `Rollout.step`."""
    requests: float = 0.0
    """The number of requests since its worker started."""
    silent: bool = False
    """Whether its task used to report, but has stopped."""
    crashing: bool = False
    """Whether its workers crash repeatedly, so that its version is no use as a fallback."""
    lost_at: float | None = None
    """The time of its last message, if it vanished without a goodbye while the coordinator was connected."""
    site: str = ""
    reports_alarms: bool = False
    swaps_in_place: bool = False


class VersionAssignment(NamedTuple):
    """Which version a node answers with and which it loads beside it."""

    active: int
    standby: int | None = None
    shadow: bool = False
    """Whether `standby` shadows the requests."""
    falls_back: bool = False
    """Whether `standby` answers if `active` cannot be loaded."""


class NodeTransition(Struct, omit_defaults=True):
    """A node on its way from one version to another."""

    fallback: NonNegativeInt
    """The version that it comes from."""
    waited_s: NonNegativeFloat = 0.0
    """For how long it has not done what it was told."""
    away_s: NonNegativeFloat = 0.0
    """For how long it has been unavailable."""
    idle_s: NonNegativeFloat = 0.0
    """For a canary, how long it has been ready without getting a first request."""
    shadowed_requests: NonNegativeInt = field(default=0, name="shadowed")
    """For a canary, the number of its shadowed requests at the last step."""
    replaces: Id | None = None
    """The lost canary that this node replaces."""
    crashes: NonNegativeInt = 0
    last_crash_reason: Text = field(default="", name="last_end")
    reason: Text = field(default="", name="why")


NodeTransitions = FleetItemsBy[Id, NodeTransition]


class Rollout(Struct):
    """The switch of a serving job from one version to another. The module's docstring gives its phases and rules."""

    old_version: NonNegativeInt = field(name="old")
    new_version: NonNegativeInt = field(name="new")
    policy: RolloutPolicy
    started_at: Finite
    attempt: NonNegativeInt = 1
    request_id: ShortStr = field(default="", name="request")
    """The id of the request that began the rollout."""
    phase: RolloutPhase = "exporting"
    transitions: NodeTransitions = field(default={}, name="trials")
    """The nodes that take part."""
    lagging: NodeTransitions = field(default={}, name="behind")
    """The nodes that have missed a switch, including the stuck ones. The next rollout inherits them."""
    shadow_counts: ShadowCounts = field(default=ShadowCounts(), name="counts")
    quiet_s: NonNegativeFloat = 0.0
    """For how long the phase has made no progress, for lack of requests or of any available node."""
    reason: Text = field(default="", name="why")
    lost_canaries: Annotated[list[Id], Meta(max_length=MAX_FLEET_ITEMS)] = field(default=[], name="lost")
    """Lost canaries that have no replacement yet."""
    previous_version: NonNegativeInt = field(default=0, name="previous")
    """The version that `old_version` has replaced, or 0 if none. It is kept until this rollout is done."""
    adopted: bool = False
    """Whether a coordinator that had lost its database made up this rollout, only to track the stuck nodes it found."""
    label_counts: LabelCounts = field(default=LabelCounts(), name="labels")
    label_gate_passed: bool = field(default=False, name="passed")
    """Whether the new version has passed the comparison on labelled rows."""
    rejected: bool = False
    """Whether that comparison or an operator caused the rollback, as opposed to the failure of a node."""
    label_gate_rejected: bool = False
    label_tests: FleetItemsBy[NonNegativeInt, LabelTests] = {}
    """The tests on labels against `old_version`, by the new version. The next rollout inherits them, so that repeating
    a rollout does not give a version its chances anew.
    """
    tested_nodes: LabelsByNode = {}
    """What each node reported for this rollout's last test on labels. It is empty before the first."""
    worse_nodes: FleetItemsBy[Id, LabelCounts] = {}
    """The nodes on which the new version was clearly worse in that test."""
    labels_needed: NonNegativeInt = 0
    """About how many more labels a decision needs. It is 0 while a test is being prepared."""
    labels_until_test: NonNegativeInt = 0
    """About how many of those the next test needs."""
    test_due_s: NonNegativeFloat = 0.0
    """For how long the next test on labels has been due."""
    label_progress: NonNegativeInt = 0
    """A number that changes whenever a canary gets a label or compares a row."""
    fewest_uncompared: NonNegativeInt | None = None
    """While the gate waits for canaries to compare their rows, the fewest rows that have been left so far."""
    uncompared_s: NonNegativeFloat = 0.0
    """For how long that number has not fallen. Labels that arrive meanwhile must not prolong the wait."""
    fault_gate: FaultGate | None = None
    waived_alarms: FleetItems[NonNegativeInt] = ()
    """The faults without whose tests a person has gone on. The next rollout inherits them."""
    spared: FleetItems[Id] = ()
    """The nodes that keep their version, because the new one would cost them traffic and change nothing for them."""
    swapping_nodes: FleetItems[Id] = ()
    """The nodes that swap in place."""
    lacks_canary: bool = False
    """Whether no node had room to compare the versions, at the last step of the canary phase."""

    @property
    def stuck_nodes(self) -> dict[str, str]:
        """Why each has failed to switch."""
        return {node: each.reason for node, each in self.lagging.items() if each.reason not in ("", SPARED_REASON)}

    @property
    def compares_on_labels(self) -> bool:
        """Whether the canaries run stored examples in place of requests."""
        return bool(self.policy.labels or self.fault_gate)

    @property
    def awaits_fault_decision(self) -> bool:
        return self.phase == "canary" and self.fault_gate is not None and self.fault_gate.needs_person

    @property
    def stable_version(self) -> int:
        """The version of the nodes that do not take part."""
        return self.new_version if self.phase == "done" else self.old_version

    @property
    def settled(self) -> bool:
        return self.phase in ENDED_ROLLOUT_PHASES

    @property
    def stalled(self) -> bool:
        """Whether the rollout cannot go on by itself, so that an operator should look at it."""
        awaits_person = self.awaits_promotion or self.awaits_fault_decision or self.awaits_room
        return self.quiet_s >= 2 * CANARY_IDLE_AFTER_S or awaits_person

    @property
    def awaits_room(self) -> bool:
        return self.phase == "canary" and self.lacks_canary

    @property
    def awaits_promotion(self) -> bool:
        return self.label_gate_passed and self.phase == "canary"

    @property
    def label_verdict(self) -> LabelVerdict:
        if self.label_gate_passed:
            return "passed"
        return "rejected" if self.label_gate_rejected else "undecided"

    @property
    def awaits_labels(self) -> bool:
        return self.phase == "canary" and not self.label_gate_passed and self.labels_needed > 0

    @property
    def label_test_level(self) -> float | None:
        """The p-value that the last test on labels needed, or None before the first."""
        tests = self.label_tests.get(self.new_version)  # until this rollout has tested, those of an earlier one
        return tests.level if tests and (self.tested_nodes or self.label_verdict != "undecided") else None

    @property
    def rollback_version(self) -> int:
        """The version that the stable one has replaced, or 0 if there is none."""
        return self.old_version if self.phase == "done" else self.previous_version

    @property
    def not_rolled_back(self) -> list[str]:
        """The nodes that have failed to roll back."""
        return sorted(filter(self._is_stuck_with_new, self.lagging)) if self.phase == "rolled_back" else []

    def running_versions(self) -> set[int]:
        """Return the versions that some node may be running."""
        fallbacks = (transition.fallback for transition in self.lagging.values())
        return {self.stable_version, *(() if self.settled else [self.new_version]), *fallbacks}

    def needed_versions(self) -> set[int]:
        """Return the versions that some node may be running, and the one that a rollback would need."""
        return {*self.running_versions(), self.rollback_version or self.stable_version}

    def versions_for(self, node: str) -> VersionAssignment:
        transition = self.transitions.get(node)
        if transition is not None and self.phase in FORWARD_PHASES and transition.fallback != self.new_version:
            if self.phase == "switching":
                return VersionAssignment(self.new_version, transition.fallback, falls_back=True)
            return VersionAssignment(transition.fallback, self.new_version, shadow=self.phase == "canary")
        if (lagging := self.lagging.get(node)) is not None:
            if lagging.reason:
                return VersionAssignment(lagging.fallback)
            return VersionAssignment(self.stable_version, lagging.fallback, falls_back=True)
        return VersionAssignment(self.stable_version)

    def awaited_nodes(self, reports: Mapping[str, NodeReport]) -> list[str]:
        """Return the nodes for which this phase is waiting."""
        lagging = []
        if self.phase == "rolling_back":
            lagging = [node for node, transition in self.lagging.items() if not transition.reason]
        return [
            node
            for node in (*self.transitions, *lagging)
            if node in reports and reports[node].available and not self._has_reached_target(node, reports[node])
        ]

    # -- events ----------------------------------------------------------------------------

    def follow(self, last_rollout: Rollout) -> None:
        """Take over what outlasts the job's previous rollout."""
        self.attempt = last_rollout.attempt + 1  # numbers the job's rollouts
        self.lagging = last_rollout.lagging
        self.waive(last_rollout.waived_alarms)
        self.previous_version = last_rollout.rollback_version
        if last_rollout.old_version == self.old_version:
            self.label_tests = dict(sorted(last_rollout.label_tests.items())[-MAX_REMEMBERED_VERSIONS:])

    def on_exported(self) -> None:
        self._enter_phase("canary" if self.policy.canary or self.fault_gate else "loading")

    def waive(self, alarms: Iterable[int]) -> None:
        self.waived_alarms = tuple(sorted({*self.waived_alarms, *alarms}))[-MAX_FLEET_ITEMS:]

    def continue_with(self, version: int) -> None:
        """Begin again with a copy of the new version, in which the machines with lost faults keep their baselines."""
        gate = self.fault_gate
        assert gate is not None
        held = (*gate.held, *gate.lost)[:MAX_FLEET_ITEMS]
        self.fault_gate = FaultGate(held=held, requested_version=gate.requested_version or self.new_version)
        self.new_version, self.transitions = version, {}
        self.attempt += 1
        self._enter_phase("exporting")

    def promote(self) -> None:
        """Continue without waiting for the gates."""
        if self.phase == "exporting":
            self.policy = replace(self.policy, canary=0.0)
            self.fault_gate = None
        elif self.phase == "canary":
            if self.fault_gate:
                self.waive(each.test.alarm for each in self.fault_gate.obstacles)
            self._enter_phase("loading")

    def roll_back(self, reason: str, nodes: Iterable[str] = ()) -> None:
        """Abort the rollout, or undo one that is done.

        In the second case, `nodes` keep the new version until they have loaded the old one.
        """
        if self.phase not in (*FORWARD_PHASES, "done"):
            return
        was_done = self.phase == "done"
        self.reason = reason
        self._enter_phase("rolling_back")
        if was_done:
            self._mark_lagging(nodes, self.new_version)

    def retry(self, load_timeout_s: float) -> None:
        """Let the lagging nodes try again."""
        self.policy = replace(self.policy, load_timeout_s=load_timeout_s)
        self._mark_lagging((), self.stable_version)

    def on_worker_crashed(self, node: str, reason: str, given_up: bool = False) -> None:
        """Count a crash of a node's worker. `given_up` says that its agent has stopped restarting it."""
        transition = self.transitions.get(node) or self.lagging.get(node)
        if transition is not None and not transition.reason:
            transition.crashes += MAX_CRASHES if given_up else 1
            transition.last_crash_reason = printable(
                reason if given_up else f"its worker ended {transition.crashes} times: {reason}", MAX_REASON_CHARS
            )

    def step(
        self, now: float, elapsed_s: float, reports: Mapping[str, NodeReport], faults: ConfirmedFaults | None = None
    ) -> list[str]:
        """Advance the rollout with the newest reports.

        Args:
            elapsed_s: The part of the time since the last step in which the coordinator could receive reports.
            reports: The reports of all of the job's nodes or, once the rollout has ended, of the lagging ones.
            faults: Those that the gate on faults expects the nodes to test.

        Returns:
            The nodes whose worker hangs and must be replaced.
        """
        self.transitions = {node: transition for node, transition in self.transitions.items() if node in reports}
        self.lagging = {
            node: transition
            for node, transition in self.lagging.items()
            if node in reports and (transition.reason or not self._has_reached_target(node, reports[node]))
        }
        if self.phase != "exporting" and not self.settled:
            self.swapping_nodes = tuple(sorted(node for node, report in reports.items() if report.swaps_in_place))
        checked = (*self.transitions.items(), *self.lagging.items())
        hung = [node for node, transition in checked if self._check_node(node, transition, reports[node], elapsed_s)]
        is_progressing = self.awaited_nodes(reports) or any(
            self._is_shadowing(reports[node]) for node in self.transitions
        )
        if self.phase in ("exporting", *ENDED_ROLLOUT_PHASES) or is_progressing:
            self.quiet_s = 0.0
        else:
            self.quiet_s += elapsed_s
        if self.phase == "rolling_back":
            self._try_to_finish_rollback(reports)
        elif failed := next((node for node, transition in self.transitions.items() if transition.reason), None):
            self.roll_back(f"{failed}: {self.transitions[failed].reason}")
        elif self.phase == "canary":
            self._step_canaries(elapsed_s, now - self.started_at, reports, faults or {})
        if self.phase == "loading":
            self.transitions |= {node: self._new_transition(node) for node in self._candidates(reports)}
            if self._all_reached_target(reports):
                self._enter_phase("switching")
        elif self.phase == "switching" and self._all_reached_target(reports):
            self._finish_switch(reports)
        elif self.phase == "switching" and not any(reports[node].available for node in self.transitions):
            self.transitions |= {node: self._new_transition(node) for node in self._candidates(reports)}
        return hung

    # -- internals -------------------------------------------------------------------------

    def _step_canaries(
        self, elapsed_s: float, age_s: float, reports: Mapping[str, NodeReport], faults: ConfirmedFaults
    ) -> None:
        if lost := [node for node in self._find_lost_canaries(reports) if self.transitions[node].replaces]:
            self.roll_back(
                f"the canary {self.transitions[lost[0]].replaces} went offline, and so did the next one, "
                f"{lost[0]}; it may take its nodes down"
            )
        elif reports and all(map(self._is_stuck_with_new, reports)):
            self._enter_phase("loading")  # no node has another version to compare it with
        elif self.swapping_nodes and not any(self._can_compare(node, reports) for node in reports):
            self._step_without_canary(faults)
        else:
            self.lacks_canary = False
            self._choose_canaries(elapsed_s, age_s, reports)
            if self.fault_gate:
                self._apply_fault_gate(self.fault_gate, reports, faults)
            elif self.policy.labels:
                self._apply_label_gate(self.policy.labels, elapsed_s, reports)
            else:
                self._apply_gates(age_s, reports)

    def _can_compare(self, node: str, reports: Mapping[str, NodeReport]) -> bool:
        return not (reports[node].swaps_in_place or self._is_stuck_with_new(node))

    def _step_without_canary(self, faults: ConfirmedFaults) -> None:
        self.transitions = {}
        if self.fault_gate:
            self.lacks_canary = not self.fault_gate.follow({}, faults, {*self.waived_alarms})
            if not self.lacks_canary:
                self._enter_phase("loading")
        else:
            self.lacks_canary = not self.label_gate_passed

    def _try_to_finish_rollback(self, reports: Mapping[str, NodeReport]) -> None:
        """End the rollback once it waits only for failed nodes. Those that answer with the new version become stuck."""
        awaited = self.awaited_nodes(reports)
        if all(node in self.transitions and self.transitions[node].reason for node in awaited):
            for node in awaited:
                state = self._current_state(reports[node])
                if state is not None and state.active_version == self.new_version:
                    self.lagging[node] = NodeTransition(self.new_version, reason=self.transitions[node].reason)
            self._enter_phase("rolled_back")

    def _finish_switch(self, reports: Mapping[str, NodeReport]) -> None:
        """Make the new version the stable one, and mark the nodes that have missed the switch as lagging."""
        missed = [
            node
            for node, report in reports.items()
            if node not in self.transitions or not self._has_reached_target(node, report)
        ]
        self.lagging = {node: self.lagging[node] for node in missed if node in self.lagging}
        self.previous_version = 0
        self._enter_phase("done")
        self._mark_lagging((node for node in missed if not reports[node].crashing), self.old_version)
        for node in self.lagging.keys() & self.spared:
            self.lagging[node].reason = SPARED_REASON

    def stop_sparing(self, node: str) -> None:
        """Let a metered node get the version after all, since it now has a machine that may have changed."""
        self.spared = tuple(name for name in self.spared if name != node)
        if node in self.lagging and self.lagging[node].reason == SPARED_REASON:
            self.lagging[node] = NodeTransition(self.lagging[node].fallback)

    def _enter_phase(self, phase: RolloutPhase) -> None:
        self.phase = phase
        self.quiet_s = 0.0
        transitions = {} if self.settled else self.transitions
        self.transitions = {
            node: replace(transition, waited_s=0.0) if phase in FORWARD_PHASES else NodeTransition(transition.fallback)
            for node, transition in transitions.items()
        }

    def _new_transition(self, node: str, replaces: str | None = None) -> NodeTransition:
        fallback = self.lagging[node].fallback if node in self.lagging else self.old_version
        return NodeTransition(fallback, replaces=replaces)

    def _is_stuck_with_new(self, node: str) -> bool:
        lagging = self.lagging.get(node)
        return lagging is not None and bool(lagging.reason) and lagging.fallback == self.new_version

    def _is_shadowing(self, report: NodeReport) -> bool:
        return report.available and (state := self._current_state(report)) is not None and state.is_shadowing

    def _mark_lagging(self, nodes: Iterable[str], version: int) -> None:
        """Record that these nodes still run `version`, and give all lagging nodes a new attempt at the stable one."""
        fallbacks = dict.fromkeys(nodes, version) | {
            node: transition.fallback for node, transition in self.lagging.items()
        }
        self.lagging = {
            node: NodeTransition(fallback) for node, fallback in fallbacks.items() if fallback != self.stable_version
        }
        self.attempt += 1

    def _current_state(self, report: NodeReport) -> ServingState | None:
        return report.state if report.state is not None and report.state.attempt == self.attempt else None

    def _has_reached_target(self, node: str, report: NodeReport) -> bool:
        """Whether a node that takes part, or is lagging, has done what it was told."""
        if (state := self._current_state(report)) is None:
            return False
        if (transition := self.transitions.get(node)) is None:
            return state.active_version == self.stable_version
        # Wait for a shadowed request to end. If it hangs, the worker's next load would hang too.
        if state.is_shadowing and self.phase != "canary":
            return False
        if self.phase == "rolling_back":
            in_memory = {*state.loaded_versions, state.loading_version} - {transition.fallback}
            return state.active_version == transition.fallback and self.new_version not in in_memory
        if self.phase == "switching":
            return state.active_version == self.new_version
        return self.new_version in (*state.loaded_versions, state.stored_standby)

    def _all_reached_target(self, reports: Mapping[str, NodeReport]) -> bool:
        return any(reports[node].available for node in self.transitions) and not self.awaited_nodes(reports)

    def _check_node(self, node: str, transition: NodeTransition, report: NodeReport, elapsed_s: float) -> bool:
        """Update the node's timers, record any failure in `transition.reason`, and return whether its worker hangs."""
        transition.away_s = 0.0 if report.available else transition.away_s + elapsed_s
        if transition.crashes >= MAX_CRASHES:
            transition.reason = transition.reason or transition.last_crash_reason
        if transition.reason or not report.available:
            return False
        if node not in self.transitions:
            target_version = self.stable_version
        elif self.phase in FORWARD_PHASES:
            target_version = self.new_version
        else:
            target_version = transition.fallback
        state = self._current_state(report)
        # The worker of a lagging node may still be waiting for memory.
        not_started = node not in self.transitions and report.state is None and not report.silent
        previous_shadowed = transition.shadowed_requests
        transition.shadowed_requests = state.shadow.requests if state is not None else 0
        is_shadow_stalled = self._is_shadowing(report) and transition.shadowed_requests == previous_shadowed
        if not_started or (self._has_reached_target(node, report) and not is_shadow_stalled):
            transition.waited_s = 0.0
        else:
            transition.waited_s += elapsed_s
        if state is not None and target_version in state.failed_versions:
            transition.reason = printable(state.failed_versions[target_version], MAX_REASON_CHARS) or "no reason given"
        elif is_shadow_stalled:
            # The limit has a floor, because a report is some seconds old.
            limit_s = max(self.policy.load_timeout_s, CANARY_IDLE_AFTER_S)
            if transition.waited_s >= limit_s:
                transition.reason = f"a shadowed request has not ended after {limit_s:g} s (--load-timeout)"
                return True
        elif transition.waited_s >= self.policy.load_timeout_s:
            hangs = state is None or state.loading_version > 0
            if state is None:
                cause = "its worker does not report"
            elif hangs:
                cause = "loading does not finish"
            elif state.split:  # the model is split into segments that run on other nodes
                cause = "its files have not arrived, or its segments are not ready"
            else:
                cause = "the file has not arrived"
            transition.reason = (
                f"version {target_version} is not ready after {self.policy.load_timeout_s:g} s (--load-timeout): "
                f"{cause}"
            )
            return hangs
        return False

    def _candidates(self, reports: Mapping[str, NodeReport]) -> list[str]:
        """Return the nodes that could take part but do not yet, the busiest first.

        Among the nodes that have requests, the stuck ones come last.
        """
        nodes = [node for node, report in reports.items() if report.available and report.state and not report.crashing]
        nodes = [node for node in nodes if node not in self.spared] or nodes
        nodes = [
            node
            for node in nodes
            if node not in self.transitions and (node not in self.lagging or self.lagging[node].reason)
        ]
        return sorted(
            nodes,
            key=lambda node: (
                not reports[node].recent_requests,
                node in self.lagging,
                -reports[node].recent_requests,
                -reports[node].requests,
                node,
            ),
        )

    def _shadow_counts_of(self, report: NodeReport, age_s: float) -> ShadowCounts:
        """Return a canary's counts, or zeros if they are outdated, or impossible in a rollout that is `age_s` old."""
        state = self._current_state(report)
        if report.available and state is not None and are_shadow_counts_plausible(state.shadow, age_s):
            return state.shadow
        return ShadowCounts()

    def _find_lost_canaries(self, reports: Mapping[str, NodeReport]) -> list[str]:
        """Return the canaries that have been gone for `CANARY_LOST_AFTER_S`.

        One that vanished together with another node of its site is left out, since the broker or uplink is the likelier
        cause.
        """
        gone = {
            node: lost_at
            for node, transition in self.transitions.items()
            if transition.away_s >= CANARY_LOST_AFTER_S and (lost_at := reports[node].lost_at) is not None
        }
        if not gone:
            return []
        all_canaries = {
            *self.transitions,
            *self.lost_canaries,
            *(transition.replaces for transition in self.transitions.values()),
        }
        outages = {
            (report.site, round(report.lost_at))
            for node, report in reports.items()
            if report.lost_at is not None and node not in all_canaries
        }
        nearby_seconds = range(-int(CANARY_LOST_AFTER_S), int(CANARY_LOST_AFTER_S) + 1)
        return [
            node
            for node, lost_at in gone.items()
            if outages.isdisjoint((reports[node].site, round(lost_at) + seconds) for seconds in nearby_seconds)
        ]

    def _choose_canaries(self, elapsed_s: float, age_s: float, reports: Mapping[str, NodeReport]) -> None:
        """Replace the canaries that are lost or get no requests, and add more until there are enough."""
        candidates = [node for node in self._candidates(reports) if self._can_compare(node, reports)]
        lost = set(self._find_lost_canaries(reports))
        busy_candidates = sum(reports[node].recent_requests > 0 for node in candidates)
        for node, transition in list(self.transitions.items()):
            idle = (
                not self.compares_on_labels
                and self._has_reached_target(node, reports[node])
                and not self._shadow_counts_of(reports[node], age_s).requests
            )
            transition.idle_s = transition.idle_s + elapsed_s if idle and not self._is_shadowing(reports[node]) else 0.0
            should_make_way = transition.idle_s >= CANARY_IDLE_AFTER_S and busy_candidates > 0
            if transition.away_s >= CANARY_LOST_AFTER_S or should_make_way:
                del self.transitions[node]
                busy_candidates -= 1
                replaced_canary = node if node in lost else transition.replaces
                if replaced_canary:
                    self.lost_canaries.append(replaced_canary)
        missing_canaries = max(0, self._canary_count(reports) - len(self.transitions))
        for node in candidates[:missing_canaries]:
            replaced_canary = self.lost_canaries.pop() if self.lost_canaries else None
            self.transitions[node] = self._new_transition(node, replaced_canary)

    def _apply_fault_gate(self, gate: FaultGate, reports: Mapping[str, NodeReport], faults: ConfirmedFaults) -> None:
        canaries: dict[str, tuple[FaultTest, ...] | None] = {}
        for node, transition in self.transitions.items():
            if reports[node].available and reports[node].reports_alarms:
                state = self._current_state(reports[node])
                tests = state.monitor.fault_tests if state and state.monitor else UNSET
                canaries[node] = None if tests is UNSET else tests
            if self._has_reached_target(node, reports[node]):
                transition.replaces = None  # a person may take days, and a later loss has another cause
        passed_before = gate.passed
        if gate.follow(canaries, faults, {*self.waived_alarms}) and self._all_reached_target(reports):
            self._enter_phase("loading")
        elif gate.passed != passed_before:
            self.quiet_s = 0.0

    def _apply_label_gate(self, gate: LabelGate, elapsed_s: float, reports: Mapping[str, NodeReport]) -> None:
        """Test the versions on labelled rows if that is due, and go on to loading if the new one may answer."""
        capacity = MAX_COMPARED_ROWS * self._canaries_among(len(reports))
        if not self.label_gate_passed and reports and capacity < gate.min_labels:
            self._reject(
                f"the gate needs {gate.min_labels} held-out labels, but its nodes compare at most {capacity} "
                f"({MAX_COMPARED_ROWS} each); lower --min-labels"
            )
        elif not self.label_gate_passed:
            self._follow_labels(gate, elapsed_s, reports)
        if self.label_gate_passed and gate.promote == "auto" and not self.worse_nodes:
            self._enter_phase("loading")

    def _follow_labels(self, gate: LabelGate, elapsed_s: float, reports: Mapping[str, NodeReport]) -> None:
        """Read the canaries' comparisons, test them if that is due, and estimate how many labels are missing."""
        states = {node: self._current_state(reports[node]) for node in self.transitions}
        monitors = {node: state.monitor or _NO_MONITOR for node, state in states.items() if state is not None}
        nodes = self._read_labels(monitors, reports)
        total = total_counts(nodes)
        progress = (total.rows + sum(labels.labels_total for labels in nodes.values())) % MAX_SAFE_INTEGER
        if progress != self.label_progress:
            self.label_progress = progress
            self.quiet_s = 0.0
        reporting = sum(monitor.label_counts is not None for monitor in monitors.values())
        unreported = max(len(states), self._canary_count(reports)) - reporting
        if self.tested_nodes:
            # Labels may never stop arriving, so a later test does not wait for the last few rows.
            is_unfinished = total.pending > total.rows * MAX_PENDING_SHARE
        else:
            self.label_counts = total
            is_unfinished = total.pending > 0 or unreported > 0
        self.labels_needed = 0
        uncompared = total.pending + MAX_COMPARED_ROWS * unreported if is_unfinished else None
        if uncompared is None or self.fewest_uncompared is None or uncompared < self.fewest_uncompared:
            self.fewest_uncompared = uncompared
            self.uncompared_s = 0.0
        elif not self.awaited_nodes(reports):  # a node that is still loading has its own timeout
            self.uncompared_s += elapsed_s
        if is_unfinished and max(self.quiet_s, self.uncompared_s) < self.policy.load_timeout_s:
            return
        share = held_out_share(
            monitor.capture for node, monitor in monitors.items() if monitor.capture and (node in nodes or not nodes)
        )
        if self._is_test_due(gate, nodes, share):
            self.test_due_s += elapsed_s
            if self.tested_nodes and self.test_due_s < RETEST_DELAY_S:
                return
            self._test_labels(gate, nodes)
        self.test_due_s = 0.0
        if self.label_verdict == "undecided":
            examples = max(1.0, self._examples_until_test(gate, nodes, share))
            self.labels_until_test = labels_for(examples, share)
            if self.tested_nodes:
                examples += examples_after_next_test(gate, self.label_tests[self.new_version], len(nodes))
            self.labels_needed = labels_for(examples, share)

    def _read_labels(
        self, monitors: Mapping[str, MonitorState], reports: Mapping[str, NodeReport]
    ) -> dict[str, NodeLabels]:
        """Return the comparisons of the nodes that have examples, leaving out those that are impossible.

        A node that is away, or is catching up after a restart, counts as it did in the last test.
        """
        nodes = {node: labels for node, labels in self.tested_nodes.items() if node in reports}
        for node, monitor in monitors.items():
            counts = monitor.label_counts
            if counts is None or not are_label_counts_plausible(counts):
                continue
            if counts.pending and node in nodes and counts.rows < nodes[node].counts.rows:
                continue
            labels_total = monitor.capture.labels_total if monitor.capture else 0
            nodes[node] = NodeLabels(counts, labels_total)
            if counts.rows and not counts.pending:
                self.transitions[node].replaces = None  # it has run the version, so a later loss has another cause
        return {node: labels for node, labels in nodes.items() if labels.counts.rows or labels.counts.pending}

    def _is_test_due(self, gate: LabelGate, nodes: Mapping[str, NodeLabels], share: float) -> bool:
        total = total_counts(nodes)
        if self.tested_nodes and gate.significance != self.label_tests[self.new_version].significance:
            return total.rows >= gate.min_labels  # an operator has changed the gate
        if self.tested_nodes and total == self.label_counts:
            return False
        return self._examples_until_test(gate, nodes, share) <= 0

    def _examples_until_test(self, gate: LabelGate, nodes: Mapping[str, NodeLabels], share: float) -> float:
        """Return how many more held-out examples the next test waits for. It is due if that is 0 or less."""
        below_minimum = gate.min_labels - total_counts(nodes).rows
        if not self.tested_nodes:
            return below_minimum
        return max(below_minimum, examples_until_next_test(self.tested_nodes, nodes, share))

    def _test_labels(self, gate: LabelGate, nodes: dict[str, NodeLabels]) -> None:
        """Make one test, and roll back if it rejects the version."""
        self.tested_nodes = nodes
        self.label_counts = total_counts(nodes)
        self.worse_nodes = find_worse_nodes(nodes)
        tests = self.label_tests.get(self.new_version, LabelTests()).after_test(gate, self.label_counts)
        self.label_tests = self.label_tests | {self.new_version: tests}
        # Labels can take weeks, and crashes that lie so far apart do not point to the version.
        for transition in self.transitions.values():
            transition.crashes = 0
        verdict = tests.verdict(gate)
        self.label_gate_passed = verdict == "passed"
        if verdict == "rejected":
            self._reject(f"{tests.rejection_reason()}: {format_accuracies(self.label_counts)}")

    def _reject(self, reason: str) -> None:
        self.rejected = self.label_gate_rejected = True
        self.roll_back(reason)

    def _canary_count(self, reports: Mapping[str, NodeReport]) -> int:
        """Return how many canaries there should be. `policy.canary` is their fraction of the available nodes."""
        available = [report for report in reports.values() if report.available]
        with_room = sum(not report.swaps_in_place for report in available)
        return min(self._canaries_among(len(available)), max(1, with_room))

    def _canaries_among(self, node_count: int) -> int:
        # Rounding first keeps a floating-point error from adding a canary.
        return max(1, ceil(round((1 if self.fault_gate else self.policy.canary) * node_count, 6)))

    def _apply_gates(self, age_s: float, reports: Mapping[str, NodeReport]) -> None:
        """Roll back or go on to loading, once the gates on shadowed requests can decide."""
        counts = sum_shadow_counts([self._shadow_counts_of(reports[node], age_s) for node in self.transitions])
        if counts != self.shadow_counts:
            self.shadow_counts = counts
            self.quiet_s = 0.0
        # The result is None while there are too few requests to decide, and empty if all gates are passed.
        if failed := failed_gates(self.policy, counts):
            gate_summary = "; ".join(f"{result.gate} {result.measured}, needed {result.needed}" for result in failed)
            self.roll_back(f"{gate_summary} ({counts.requests} shadowed requests)")
        elif failed is not None and self._all_reached_target(reports):
            self._enter_phase("loading")
