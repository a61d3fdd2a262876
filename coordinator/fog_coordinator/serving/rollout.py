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
- A node fails if it says so, if its worker ends CRASHES times, or after `load_timeout_s`.
- A node that misses the switch is *behind*: it keeps its version as a fallback until it answers with the stable one. If it fails at that,
  it stays with its version, and the others with theirs.
- Only reports of the present attempt count, and shadowed requests only of canaries.
"""

from __future__ import annotations

from collections.abc import Iterable, Mapping
from math import ceil
from typing import Annotated, Final, NamedTuple

from msgspec import Meta, Struct
from msgspec.structs import replace

from fog_common.ids import Id
from fog_common.wire.api.rollouts import SETTLED, RolloutPhase, RolloutPolicy
from fog_common.wire.serving import ServingState, ShadowCounts
from fog_common.wire.text import printable
from fog_common.wire.types import MANY, Amount, Finite, Text, Whole, Word
from fog_coordinator.serving.gates import failed_gates, is_possible, pooled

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

    @property
    def stable(self) -> int:
        """The version of the nodes that do not take part."""
        return self.new if self.phase == "done" else self.old

    @property
    def settled(self) -> bool:
        return self.phase in SETTLED

    @property
    def stalled(self) -> bool:
        return self.quiet_s >= 2 * IDLE_S

    def versions(self) -> set[int]:
        """Those that a node may run, and that of a rollback."""
        return {self.old, *(() if self.phase == "rolled_back" else (self.new,)), *(trial.fallback for trial in self.behind.values())}

    def assignment(self, node: str) -> Assignment:
        if (late := self.behind.get(node)) is not None:
            return Assignment(late.fallback) if late.why else Assignment(self.stable, late.fallback, falls_back=True)
        if node not in self.trials or self.phase not in FORWARD:
            return Assignment(self.stable)
        if self.phase == "switching":
            return Assignment(self.new, self.old, falls_back=True)
        return Assignment(self.old, self.new, shadow=self.phase == "canary")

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
        trial = self.behind.get(node) or self.trials.get(node)
        if trial is not None and not trial.why:
            trial.crashes += CRASHES if given_up else 1
            trial.last_end = printable(why if given_up else f"its worker ended {trial.crashes} times: {why}", LONGEST)

    def step(self, now: float, elapsed_s: float, reports: Mapping[str, NodeReport]) -> list[str]:
        """Go on by the newest reports; returns the nodes whose worker hangs in a load, and must be replaced.

        elapsed_s: since the last step, as far as nodes could be heard. reports: of all nodes of the job; once settled, of those that are behind.
        """
        self.trials = {node: trial for node, trial in self.trials.items() if node in reports}
        self.behind = {node: trial for node, trial in self.behind.items() if node in reports and not self._complies(node, reports[node])}
        hung = [node for node, trial in (*self.trials.items(), *self.behind.items()) if self._watch(node, trial, reports[node], elapsed_s)]
        self.quiet_s = 0.0 if self.phase in ("exporting", *SETTLED) or self.awaited(reports) else self.quiet_s + elapsed_s
        if self.phase == "rolling_back":
            if all(node in self.trials and self.trials[node].why for node in self.awaited(reports)):
                self._enter("rolled_back")
        elif failed := next((node for node, trial in self.trials.items() if trial.why), None):
            self.go_back(f"{failed}: {self.trials[failed].why}")
        elif self.phase == "canary":
            self._choose(elapsed_s, now - self.started_at, reports)
            self._judge(now - self.started_at, reports)
        if self.phase == "loading":
            self.trials |= {node: NodeTrial(self.old) for node in self._spare(reports)}
            if self._all_comply(reports):
                self._enter("switching")
        elif self.phase == "switching" and self._all_comply(reports):
            missed = [node for node, report in reports.items() if node not in self.trials or not self._complies(node, report)]
            self._enter("done")
            self._leave_behind((node for node in missed if not reports[node].crashing), self.old)
        elif self.phase == "switching" and not any(reports[node].there for node in self.trials):
            self.trials |= {node: NodeTrial(self.old) for node in self._spare(reports)}
        return hung

    # -- inside ----------------------------------------------------------------------------

    def _enter(self, phase: RolloutPhase) -> None:
        self.phase, self.quiet_s = phase, 0.0
        trials = {} if self.settled else self.trials
        self.trials = {node: replace(trial, waited_s=0.0) if phase in FORWARD else NodeTrial(self.old) for node, trial in trials.items()}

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
        if (late := self.behind.get(node)) is not None:
            return state.answering == self.stable and not late.why
        if self.phase == "rolling_back":
            return state.answering == self.old and self.new not in (*state.loaded, state.loading)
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
        wanted, state = self.new if node in self.trials and self.phase in FORWARD else self.stable, self._state(report)
        unbegun = node in self.behind and report.state is None and not report.silent  # its worker may wait for memory
        trial.waited_s = 0.0 if unbegun or self._complies(node, report) else trial.waited_s + elapsed_s
        if state is not None and wanted in state.failed:
            trial.why = printable(state.failed[wanted], LONGEST) or "no reason given"
        elif trial.waited_s >= self.policy.load_timeout_s:
            hangs = state is None or state.loading > 0
            cause = "its worker does not report" if state is None else "the load does not end" if hangs else "the file has not arrived"
            trial.why = f"version {wanted} is not ready after {self.policy.load_timeout_s:g} s (--load-timeout): {cause}"
            return hangs
        return False

    def _spare(self, reports: Mapping[str, NodeReport]) -> list[str]:
        """Nodes that could take part and do not, the busiest first."""
        nodes = [node for node, report in reports.items() if report.there and report.state and not report.crashing]
        nodes = [node for node in nodes if node not in self.trials and node not in self.behind]
        return sorted(nodes, key=lambda node: (-reports[node].recent, -reports[node].requests, node))

    def _shadowed(self, report: NodeReport, age_s: float) -> ShadowCounts:
        state = self._state(report)
        return state.shadow if report.there and state is not None and is_possible(state.shadow, age_s) else ShadowCounts()

    def _choose(self, elapsed_s: float, age_s: float, reports: Mapping[str, NodeReport]) -> None:
        """Replace canaries that are lost or get no requests, and fill their number up."""
        spare = self._spare(reports)
        busy = sum(reports[node].recent > 0 for node in spare)
        for node, trial in list(self.trials.items()):
            idle = self._complies(node, reports[node]) and not self._shadowed(reports[node], age_s).requests
            trial.idle_s = trial.idle_s + elapsed_s if idle else 0.0
            if trial.away_s >= LOST_S or (trial.idle_s >= IDLE_S and busy > 0):
                del self.trials[node]
                busy -= 1
        wanted = max(1, ceil(round(self.policy.canary * sum(report.there for report in reports.values()), 6)))
        self.trials |= {node: NodeTrial(self.old) for node in spare[: max(0, wanted - len(self.trials))]}

    def _judge(self, age_s: float, reports: Mapping[str, NodeReport]) -> None:
        counts = pooled([self._shadowed(reports[node], age_s) for node in self.trials])
        if counts != self.counts:
            self.counts, self.quiet_s = counts, 0.0
        if failed := failed_gates(self.policy, counts):
            figures = "; ".join(f"{each.gate} {each.measured}, needed {each.needed}" for each in failed)
            self.go_back(f"{figures} ({counts.requests} shadowed requests)")
        elif failed is not None and self._all_comply(reports):
            self._enter("loading")
