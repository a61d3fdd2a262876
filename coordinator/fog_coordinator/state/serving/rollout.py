"""The rollout of a version as a state machine over the reports of a job's nodes; a part of the job's row. Pure.

    phase          nodes that take part          event                               next phase
    exporting      none                          the export is there                 canary; without canaries, loading
    canary         old answers, new shadows      the gates are passed, or promote    loading
    loading        old answers, new is loaded    all have loaded new                 switching
    switching      new answers, old is loaded    all answer with new                 done
    any of these                                 a gate or a node fails, or abort    rolling_back
    done           none                          rollback                            rolling_back
    rolling_back   old answers                   all have dropped new                rolled_back

Rules:
- A node takes part once its worker runs and reports, so that the new version is not blamed for a worker that was broken before.
- "All" are the nodes that are there, and at least one. Time counts only while a node is there.
- A node fails if it says so, if its worker ends CRASHES times, or if a load or a shadowed request takes `load_timeout_s`.
- A lost canary is replaced. If its replacement is lost, too, the version may take nodes down, and goes back.
- A node that misses the switch is *behind*: it keeps its version as a fallback until it answers with the stable one. If it fails at that,
  it stays with its version, and the others with theirs. It is then *stuck*, and takes part in the next rollout with that as its old version.
- Only reports of the present attempt count, and shadowed requests only of canaries.
"""

from __future__ import annotations

from collections.abc import Iterable, Mapping
from math import ceil
from typing import Annotated, Final, NamedTuple

from msgspec import Meta, Struct
from msgspec.structs import replace

from fog_common.ids import Id
from fog_common.wire.api.rollouts import SETTLED, LabelGate, RolloutPhase, RolloutPolicy
from fog_common.wire.serving.deployment import ServingState, ShadowCounts
from fog_common.wire.serving.monitoring import LabelCounts
from fog_common.wire.text import printable
from fog_common.wire.types import MANY, Amount, Finite, Text, Whole, Word
from fog_coordinator.state.serving.rollout_gates import accuracies, failed_gates, is_possible, label_results, pooled, pooled_labels

CRASHES: Final = 2
"""Ends of a node's worker that count against a version; one may have any cause."""
LOST_S: Final = 10.0
"""Absence after which a canary is replaced."""
IDLE_S: Final = 15.0
"""Time without a first request after which a canary makes way for a node that has requests."""
LONGEST: Final = 500
"""Characters of a node's reason."""
FORWARD: Final = ("exporting", "canary", "loading", "switching")


class NodeReport(NamedTuple):
    """What is known of a node of the job."""

    there: bool
    """It is neither offline nor draining."""
    state: ServingState | None = None
    """None: no task reports from there."""
    recent: float = 0.0
    """Requests since the last step."""
    requests: float = 0.0
    """Requests since its worker began."""
    silent: bool = False
    """Its task has reported, and has stopped doing so."""
    crashing: bool = False
    """Its workers end again and again, so that its version is no fallback."""
    lost_at: float | None = None
    """When it was last heard, if it has vanished without a goodbye while the coordinator listened."""
    site: str = ""


class Assignment(NamedTuple):
    """A node's Deployment, in numbers of versions."""

    active: int
    standby: int | None = None
    shadow: bool = False
    falls_back: bool = False


class NodeTrial(Struct, omit_defaults=True):
    """A node on its way from one version to another."""

    fallback: Whole
    """The version that it comes from."""
    waited_s: Amount = 0.0
    """Time for which it has not done what it is told."""
    away_s: Amount = 0.0
    idle_s: Amount = 0.0
    """Of a canary: time for which it has been ready without a first request."""
    shadowed: Whole = 0
    """Of a canary: its shadowed requests at the last step."""
    replaces: Id | None = None
    """The lost canary whose place it has."""
    crashes: Whole = 0
    last_end: Text = ""
    why: Text = ""
    """Why it has failed; '' if it has not."""


Trials = Annotated[dict[Id, NodeTrial], Meta(max_length=MANY)]


class Rollout(Struct):
    """See the module text."""

    old: Whole
    new: Whole
    policy: RolloutPolicy
    started_at: Finite
    attempt: Whole = 1
    request: Word = ""
    """Id of the request that began it."""
    phase: RolloutPhase = "exporting"
    trials: Trials = {}
    """The nodes that take part."""
    behind: Trials = {}
    """Taken over by the next rollout."""
    counts: ShadowCounts = ShadowCounts()
    quiet_s: Amount = 0.0
    """Time for which the phase has waited for requests or for any node, and none has come."""
    why: Text = ""
    """Why it goes back."""
    lost: Annotated[list[Id], Meta(max_length=MANY)] = []
    """Lost canaries that have no replacement yet."""
    previous: Whole = 0
    """The version that `old` has replaced, until this rollout is done; 0: none."""
    adopted: bool = False
    """It only stands for what stuck nodes have shown to a coordinator without its journal."""
    labels: LabelCounts = LabelCounts()
    passed: bool = False
    """The gate on labels is passed."""
    rejected: bool = False
    """That gate or a person has sent it back, and not the failure of a node."""

    @property
    def stable(self) -> int:
        """The version of the nodes that do not take part."""
        return self.new if self.phase == "done" else self.old

    @property
    def settled(self) -> bool:
        return self.phase in SETTLED

    @property
    def stalled(self) -> bool:
        return self.quiet_s >= 2 * IDLE_S or self.awaits_promotion

    @property
    def awaits_promotion(self) -> bool:
        return self.passed and self.phase == "canary"

    @property
    def way_back(self) -> int:
        """The version that the stable one has replaced; 0: none."""
        return self.old if self.phase == "done" else self.previous

    @property
    def not_rolled_back(self) -> list[str]:
        """Nodes that have failed to go back."""
        return sorted(filter(self._is_stuck_with_new, self.behind)) if self.phase == "rolled_back" else []

    def running(self) -> set[int]:
        """Versions that a node may run."""
        return {self.stable, *(() if self.settled else (self.new,)), *(trial.fallback for trial in self.behind.values())}

    def versions(self) -> set[int]:
        """Those that a node may run, and the way back."""
        return {*self.running(), self.way_back or self.stable}

    def assignment(self, node: str) -> Assignment:
        if (trial := self.trials.get(node)) is not None and self.phase in FORWARD and trial.fallback != self.new:
            if self.phase == "switching":
                return Assignment(self.new, trial.fallback, falls_back=True)
            return Assignment(trial.fallback, self.new, shadow=self.phase == "canary")
        if (late := self.behind.get(node)) is not None:
            return Assignment(late.fallback) if late.why else Assignment(self.stable, late.fallback, falls_back=True)
        return Assignment(self.stable)

    def awaited(self, reports: Mapping[str, NodeReport]) -> list[str]:
        """The nodes for which this phase waits."""
        late = [node for node, trial in self.behind.items() if not trial.why] if self.phase == "rolling_back" else []
        return [node for node in (*self.trials, *late) if node in reports and reports[node].there and not self._complies(node, reports[node])]

    # -- events ----------------------------------------------------------------------------

    def exported(self) -> None:
        self._enter("canary" if self.policy.canary else "loading")

    def promote(self) -> None:
        """Go on without the gates."""
        if self.phase == "exporting":
            self.policy = replace(self.policy, canary=0.0)
        elif self.phase == "canary":
            self._enter("loading")

    def go_back(self, why: str, nodes: Iterable[str] = ()) -> None:
        """Abort, or undo what is done. nodes: after `done`, those that keep the new version until the old one is loaded."""
        if self.phase not in (*FORWARD, "done"):
            return
        undone, self.why = self.phase == "done", why
        self._enter("rolling_back")
        if undone:
            self._leave_behind(nodes, self.new)

    def retry(self, load_timeout_s: float) -> None:
        """The nodes that are behind try again."""
        self.policy = replace(self.policy, load_timeout_s=load_timeout_s)
        self._leave_behind((), self.stable)

    def crashed(self, node: str, why: str, given_up: bool = False) -> None:
        """A worker has ended by itself. given_up: so often that its agent starts none any more."""
        trial = self.trials.get(node) or self.behind.get(node)
        if trial is not None and not trial.why:
            trial.crashes += CRASHES if given_up else 1
            trial.last_end = printable(why if given_up else f"its worker ended {trial.crashes} times: {why}", LONGEST)

    def step(self, now: float, elapsed_s: float, reports: Mapping[str, NodeReport]) -> list[str]:
        """Go on by the newest reports; returns the nodes whose worker hangs, and must be replaced.

        elapsed_s: since the last step, as far as nodes could be heard. reports: of all nodes of the job; once settled, of those that are behind.
        """
        self.trials = {node: trial for node, trial in self.trials.items() if node in reports}
        self.behind = {
            node: trial for node, trial in self.behind.items() if node in reports and (trial.why or not self._complies(node, reports[node]))
        }
        hung = [node for node, trial in (*self.trials.items(), *self.behind.items()) if self._watch(node, trial, reports[node], elapsed_s)]
        working = self.awaited(reports) or any(self._is_comparing(reports[node]) for node in self.trials)
        self.quiet_s = 0.0 if self.phase in ("exporting", *SETTLED) or working else self.quiet_s + elapsed_s
        if self.phase == "rolling_back":
            if all(node in self.trials and self.trials[node].why for node in self.awaited(reports)):
                for node in self.awaited(reports):
                    if (state := self._state(reports[node])) is not None and state.answering == self.new:
                        self.behind[node] = NodeTrial(self.new, why=self.trials[node].why)
                self._enter("rolled_back")
        elif failed := next((node for node, trial in self.trials.items() if trial.why), None):
            self.go_back(f"{failed}: {self.trials[failed].why}")
        elif self.phase == "canary" and (twice := self._lost_twice(reports)):
            self.go_back(f"the canary {self.trials[twice].replaces} went offline, and so did the next one, {twice}; it may take its nodes down")
        elif self.phase == "canary" and reports and all(map(self._is_stuck_with_new, reports)):
            self._enter("loading")  # no node has another version to compare it with
        elif self.phase == "canary":
            self._choose(elapsed_s, now - self.started_at, reports)
            self._judge(now - self.started_at, reports)
        if self.phase == "loading":
            self.trials |= {node: self._trial(node) for node in self._spare(reports)}
            if self._all_comply(reports):
                self._enter("switching")
        elif self.phase == "switching" and self._all_comply(reports):
            missed = [node for node, report in reports.items() if node not in self.trials or not self._complies(node, report)]
            self.behind, self.previous = {node: self.behind[node] for node in missed if node in self.behind}, 0
            self._enter("done")
            self._leave_behind((node for node in missed if not reports[node].crashing), self.old)
        elif self.phase == "switching" and not any(reports[node].there for node in self.trials):
            self.trials |= {node: self._trial(node) for node in self._spare(reports)}
        return hung

    # -- inside ----------------------------------------------------------------------------

    def _enter(self, phase: RolloutPhase) -> None:
        self.phase, self.quiet_s = phase, 0.0
        trials = {} if self.settled else self.trials
        self.trials = {node: replace(trial, waited_s=0.0) if phase in FORWARD else NodeTrial(trial.fallback) for node, trial in trials.items()}

    def _trial(self, node: str, replaces: str | None = None) -> NodeTrial:
        return NodeTrial(self.behind[node].fallback if node in self.behind else self.old, replaces=replaces)

    def _is_stuck_with_new(self, node: str) -> bool:
        return (late := self.behind.get(node)) is not None and bool(late.why) and late.fallback == self.new

    def _is_comparing(self, report: NodeReport) -> bool:
        return report.there and (state := self._state(report)) is not None and state.comparing

    def _leave_behind(self, nodes: Iterable[str], version: int) -> None:
        """These nodes are still at `version`. They, and those that were behind already, have a new attempt at the stable one."""
        fallbacks = dict.fromkeys(nodes, version) | {node: trial.fallback for node, trial in self.behind.items()}
        self.behind = {node: NodeTrial(fallback) for node, fallback in fallbacks.items() if fallback != self.stable}
        self.attempt += 1

    def _state(self, report: NodeReport) -> ServingState | None:
        return report.state if report.state is not None and report.state.attempt == self.attempt else None

    def _complies(self, node: str, report: NodeReport) -> bool:
        """Whether a node that takes part, or is behind, has done what is asked of it."""
        if (state := self._state(report)) is None:
            return False
        if (trial := self.trials.get(node)) is None:
            return state.answering == self.stable
        if state.comparing and self.phase != "canary":  # if that hangs, the worker's next load would, too
            return False
        if self.phase == "rolling_back":
            return state.answering == trial.fallback and self.new not in {*state.loaded, state.loading} - {trial.fallback}
        return state.answering == self.new if self.phase == "switching" else self.new in state.loaded

    def _all_comply(self, reports: Mapping[str, NodeReport]) -> bool:
        return any(reports[node].there for node in self.trials) and not self.awaited(reports)

    def _watch(self, node: str, trial: NodeTrial, report: NodeReport, elapsed_s: float) -> bool:
        """Note whether the node has failed; True if its worker hangs."""
        trial.away_s = 0.0 if report.there else trial.away_s + elapsed_s
        if trial.crashes >= CRASHES:
            trial.why = trial.why or trial.last_end
        if trial.why or not report.there:
            return False
        wanted, state = self.stable if node not in self.trials else self.new if self.phase in FORWARD else trial.fallback, self._state(report)
        unbegun = node not in self.trials and report.state is None and not report.silent  # its worker may wait for memory
        shadowed, trial.shadowed = trial.shadowed, state.shadow.requests if state is not None else 0
        stands = self._is_comparing(report) and trial.shadowed == shadowed
        trial.waited_s = 0.0 if unbegun or (self._complies(node, report) and not stands) else trial.waited_s + elapsed_s
        if state is not None and wanted in state.failed:
            trial.why = printable(state.failed[wanted], LONGEST) or "no reason given"
        elif stands:
            if trial.waited_s >= (limit_s := max(self.policy.load_timeout_s, IDLE_S)):  # a report is some seconds old
                trial.why = f"a shadowed request has not ended after {limit_s:g} s (--load-timeout)"
                return True
        elif trial.waited_s >= self.policy.load_timeout_s:
            hangs = state is None or state.loading > 0
            cause = "its worker does not report" if state is None else "loading does not finish" if hangs else "the file has not arrived"
            cause = "its files have not arrived, or its segments are not ready" if state is not None and state.split and not hangs else cause
            trial.why = f"version {wanted} is not ready after {self.policy.load_timeout_s:g} s (--load-timeout): {cause}"
            return hangs
        return False

    def _spare(self, reports: Mapping[str, NodeReport]) -> list[str]:
        """Nodes that could take part and do not, the busiest first; of those with requests, stuck ones last."""
        nodes = [node for node, report in reports.items() if report.there and report.state and not report.crashing]
        nodes = [node for node in nodes if node not in self.trials and (node not in self.behind or self.behind[node].why)]
        return sorted(nodes, key=lambda node: (not reports[node].recent, node in self.behind, -reports[node].recent, -reports[node].requests, node))

    def _shadowed(self, report: NodeReport, age_s: float) -> ShadowCounts:
        state = self._state(report)
        return state.shadow if report.there and state is not None and is_possible(state.shadow, age_s) else ShadowCounts()

    def _lost(self, reports: Mapping[str, NodeReport]) -> list[str]:
        """Canaries that have been gone for LOST_S. If another node of the site went with one, its broker or uplink is the likelier cause."""
        gone = {node: at for node, trial in self.trials.items() if trial.away_s >= LOST_S and (at := reports[node].lost_at) is not None}
        if not gone:
            return []
        tried = {*self.trials, *self.lost, *(trial.replaces for trial in self.trials.values())}
        outages = {(each.site, round(each.lost_at)) for node, each in reports.items() if each.lost_at is not None and node not in tried}
        near = range(-int(LOST_S), int(LOST_S) + 1)
        return [node for node, at in gone.items() if outages.isdisjoint((reports[node].site, round(at) + seconds) for seconds in near)]

    def _lost_twice(self, reports: Mapping[str, NodeReport]) -> str | None:
        """A lost canary that had replaced a lost one."""
        return next((node for node in self._lost(reports) if self.trials[node].replaces), None)

    def _choose(self, elapsed_s: float, age_s: float, reports: Mapping[str, NodeReport]) -> None:
        """Replace canaries that are lost or get no requests, and fill their number up."""
        spare, lost = [node for node in self._spare(reports) if not self._is_stuck_with_new(node)], set(self._lost(reports))
        busy = sum(reports[node].recent > 0 for node in spare)
        for node, trial in list(self.trials.items()):
            idle = not self.policy.labels and self._complies(node, reports[node]) and not self._shadowed(reports[node], age_s).requests
            trial.idle_s = trial.idle_s + elapsed_s if idle and not self._is_comparing(reports[node]) else 0.0
            if trial.away_s >= LOST_S or (trial.idle_s >= IDLE_S and busy > 0):
                del self.trials[node]
                busy -= 1
                if vacant := node if node in lost else trial.replaces:
                    self.lost.append(vacant)
        for node in spare[: max(0, self._wanted(reports) - len(self.trials))]:
            self.trials[node] = self._trial(node, self.lost.pop() if self.lost else None)

    def _judge_labels(self, gate: LabelGate, reports: Mapping[str, NodeReport]) -> None:
        """One test decides, once all canaries have answered all their rows. Testing again with each new label would pass a version by chance."""
        if not self.passed:
            states = [self._state(reports[node]) for node in self.trials]
            told = [None if state is None else state.monitor.compared if state.monitor else LabelCounts() for state in states]
            if (counts := pooled_labels(filter(None, told))).rows != self.labels.rows:
                self.quiet_s = 0.0
            self.labels = counts
            unfinished = None in told or counts.pending or len(told) < self._wanted(reports)
            if counts.rows < gate.min_labels or (unfinished and self.quiet_s < self.policy.load_timeout_s):
                return
            test = label_results(gate, counts)[-1]
            self.passed, self.rejected = test.passed, not test.passed
            if not test.passed:
                self.go_back(f"it is not clearly better: {accuracies(counts)} ({test.measured}, needed {test.needed})")
        if self.passed and gate.promote == "auto":
            self._enter("loading")

    def _wanted(self, reports: Mapping[str, NodeReport]) -> int:
        """The number of canaries."""
        return max(1, ceil(round(self.policy.canary * sum(report.there for report in reports.values()), 6)))

    def _judge(self, age_s: float, reports: Mapping[str, NodeReport]) -> None:
        if self.policy.labels:
            self._judge_labels(self.policy.labels, reports)
            return
        counts = pooled([self._shadowed(reports[node], age_s) for node in self.trials])
        if counts != self.counts:
            self.counts, self.quiet_s = counts, 0.0
        if failed := failed_gates(self.policy, counts):
            figures = "; ".join(f"{each.gate} {each.measured}, needed {each.needed}" for each in failed)
            self.go_back(f"{figures} ({counts.requests} shadowed requests)")
        elif failed is not None and self._all_comply(reports):
            self._enter("loading")
