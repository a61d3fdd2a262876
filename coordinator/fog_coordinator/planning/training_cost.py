"""Models the seconds, joules and bytes of one training step on given nodes, so that placements can be compared.

A training method's `Requirements` describe a repeating cycle of phases, phases that run `beside` the cycle's first one,
and phases that occur once a `round`. In a phase, all tasks of one role compute, may write checkpoints, and may send to
another role:

- A phase takes as long as the slowest task that is waited for: ops x overhead + FLOPs / speed + checkpoints + transfer.
- A transfer takes the latency + the fixed cost of a message at both ends (`message_end_s`) + bytes / the slowest hop's
  rate. One that the broker relays adds one chunk / the faster hop's rate (see `fog_common.wire.facts.LinkMatrix`).
- Phases in micro-batches overlap. They take the time of one micro-batch through all of them, plus one period for each
  other. The period is that of the busiest processor or link, or of a task that waits for its window to free up.
- Energy is the idle power of every participating node over the whole step, plus busy power while it computes
  (`core_w`), plus joules per byte at both ends (`byte_j`).

Nodes on one physical machine share its cores, for ops and for messages. A hub, a node that exchanges messages with
many, moves their bytes one after another over its link. Tasks on one node do not use the network. In a `Phase`, `rates`
means that it evaluates, `saves` counts checkpoints, `cast` means a broadcast, and `often` is the fraction of cycles in
which it occurs.
"""

from __future__ import annotations

from collections import defaultdict
from collections.abc import Iterable, Mapping, Sequence
from math import ceil
from typing import Final

from msgspec.structs import replace

from fog_common.grouping import grouped
from fog_common.wire.facts import LinkMatrix
from fog_learning.core.costs.demands import Phase, Requirements
from fog_learning.job.node_profile import DEFAULT_LINK, NodeProfile
from fog_learning.job.objectives import OBJECTIVES, Cost
from fog_learning.job.sections import PlacementSection

CHUNK_BYTES: Final = 256 * 1024
"""The size of a transfer's chunks. A relay forwards the first chunk before the sender has sent the last."""
BISECTION_STEPS: Final = 20


def objective_value(cost: Cost, placement: PlacementSection) -> float:
    """Return the cost that placement minimises, in the unit of the job's objective."""
    return OBJECTIVES[placement.objective].price(cost, placement.weights)


def links_of(profiles: Iterable[NodeProfile]) -> LinkMatrix:
    """Return the links between these nodes, as they announced them."""
    return LinkMatrix.of(((profile.node, profile.facts) for profile in profiles), default=DEFAULT_LINK)


def transfer_s(size: float, sender: NodeProfile, receiver: NodeProfile, links: LinkMatrix) -> float:
    """Return the seconds that a message of `size` bytes takes from sender to receiver, on otherwise idle links."""
    link = links.between(sender.node, receiver.node)
    total_s = sender.message_end_s + receiver.message_end_s + link.latency_s + size / link.bytes_per_s
    return total_s if link.relay_bytes_per_s is None else total_s + min(size, CHUNK_BYTES) / link.relay_bytes_per_s


def compute_s(phase: Phase, profile: NodeProfile) -> float:
    """Return the seconds that a task computes. `op_s` and `step_s` are the overheads per op and per training step."""
    flops = phase.flops - phase.batch_flops * (1 - phase.batch_shares.get(profile.node, 1.0))
    return (
        phase.ops * profile.op_s
        + phase.steps * profile.step_s
        + flops / (profile.forward_flops if phase.rates else profile.flops)
    )


def finish_times(work: Sequence[tuple[NodeProfile, float]], active_fraction: float = 1.0) -> list[float]:
    """Return when each (node, CPU seconds) item finishes, if all start together.

    Items on one machine share its cores equally. `active_fraction` is the fraction of them that works in any one round.
    """
    end_times = [seconds for _, seconds in work]
    machines = grouped(
        (profile.effective_facts.machine, index)
        for index, (profile, _) in enumerate(work)
        if profile.effective_facts.machine
    )
    for members in machines.values():
        cores = max(1, *(work[index][0].effective_facts.cores for index in members))
        clock = 0.0
        done_work_s = 0.0
        for finished_count, index in enumerate(sorted(members, key=end_times.__getitem__)):
            _, work_s = work[index]
            slowdown = max(1.0, active_fraction * (len(members) - finished_count) / cores)
            clock += (work_s - done_work_s) * slowdown
            end_times[index] = clock
            done_work_s = work_s
    return end_times


def messaging_s(
    requirements: Requirements, profiles_by_role: Mapping[str, Sequence[NodeProfile]], links: LinkMatrix | None = None
) -> float:
    """Return the seconds of a step with empty messages and no other work: its messaging overhead, including latency.

    The arguments are those of `step_cost`.
    """
    cycle = tuple(
        replace(phase, flops=0.0, batch_flops=0.0, steps=0.0, ops=0.0, bytes=0.0, node_bytes={}, saves=0.0)
        for phase in requirements.cycle
    )
    return step_cost(replace(requirements, cycle=cycle, round=(), beside=()), profiles_by_role, links).seconds


def step_cost(
    requirements: Requirements, profiles_by_role: Mapping[str, Sequence[NodeProfile]], links: LinkMatrix | None = None
) -> Cost:
    """Return the modelled cost of one training step.

    Args:
        requirements: The phases of the method. A cycle has `steps` training steps, and a round has `round_steps`.
        profiles_by_role: The nodes of each role's tasks. A role without nodes costs nothing.
        links: The links between all those nodes. By default they are as the nodes announced them.
    """
    accumulator = _CostAccumulator(
        requirements,
        profiles_by_role,
        links or links_of(profile for profiles in profiles_by_role.values() for profile in profiles),
    )
    phase_times = [
        accumulator.add_phase(phase, concurrent_phases=() if index else requirements.beside)
        for index, phase in enumerate(requirements.cycle)
    ]
    if pieces := [(phase, s) for phase, s in zip(requirements.cycle, phase_times, strict=True) if phase.parts > 1]:
        phase_times.append((pieces[0][0].parts - 1) * accumulator.period_s(pieces))
    # If successive cycles overlap like a pipeline, the slowest phase sets the pace.
    cycle_s = max(phase_times, default=0.0) if requirements.overlaps else sum(phase_times)
    seconds = cycle_s / requirements.steps
    fraction = 1.0 / requirements.round_steps
    per_round_s = sum(accumulator.add_phase(phase, fraction) for phase in requirements.round)
    seconds += per_round_s * fraction
    nodes = {profile.node: profile for profiles in profiles_by_role.values() for profile in profiles}
    idle_j = sum(profile.idle_w for profile in nodes.values()) * seconds
    phase_seconds = tuple((name, part_s) for name, part_s in accumulator.phase_seconds.items() if part_s > 0)
    return Cost(seconds, idle_j + accumulator.joules, accumulator.bytes, phase_seconds)


def _handling_s(
    hub: NodeProfile, others: Sequence[NodeProfile], active_fraction: float, is_broadcast: bool = False
) -> float:
    """Return the fixed cost of one message between a hub and each other node.

    The hub handles its messages one after another, while the others work in parallel. Half of the cost at each end is
    the acknowledgement, so a broadcast is sent once but still pays for an acknowledgement from every receiver.
    """
    hub_messages = (1 + len(others)) / 2 if is_broadcast else active_fraction * len(others)
    other_end_times = finish_times([(profile, profile.message_end_s) for profile in others], active_fraction)
    return hub.message_end_s * hub_messages + min(other_end_times)


def buffer_period(times: Sequence[float], size: int) -> float:
    """Return the seconds that a buffer of `size` updates takes to fill, given each task's time for one update.

    A task restarts only when a cycle begins, so it contributes to every ceil(time / period)-th buffer. The period is
    found by bisection.
    """
    low, high = 0.0, max(times)
    if not high:
        return high
    for _ in range(BISECTION_STEPS):
        period = (low + high) / 2
        updates_per_period = sum(1 / max(1, ceil(time / period)) for time in times)
        if updates_per_period >= size - 1e-9:  # allow for rounding errors in the sum
            high = period
        else:
            low = period
    return high


def sampled_period(times: Sequence[float], size: int, concurrency: int) -> float:
    """Return the seconds for `size` updates if only `concurrency` tasks work at a time.

    Every task is assumed to idle for the same mean time between two updates. That time is found by bisection.
    """
    if concurrency >= len(times) or not any(times):
        return 0.0
    low, idle_s = 0.0, sum(times) / concurrency
    for _ in range(BISECTION_STEPS):
        middle = (low + idle_s) / 2
        working_tasks = sum(time / (time + middle) for time in times)
        if working_tasks > concurrency:
            low = middle
        else:
            idle_s = middle
    return size / sum(1 / (time + idle_s) for time in times)


def _micro_batch(phase: Phase) -> Phase:
    count = phase.parts
    if count == 1:
        return phase
    return replace(phase, flops=phase.flops / count, ops=phase.ops / count, bytes=phase.bytes / count)


class _CostAccumulator:
    """Adds up joules and bytes of a step while the phases are timed."""

    def __init__(
        self, requirements: Requirements, profiles_by_role: Mapping[str, Sequence[NodeProfile]], links: LinkMatrix
    ) -> None:
        self.requirements = requirements
        self.profiles_by_role = profiles_by_role
        self.links = links
        self.joules = self.bytes = 0.0
        self.phase_seconds = defaultdict[str, float](float)
        colocated = (
            profile
            for profiles in profiles_by_role.values()
            for profile in profiles
            if profile.effective_facts.machine and profile.checkpoint_s
        )
        self._checkpoint_s_by_machine = {
            profile.effective_facts.machine: profile.checkpoint_s
            for profile in sorted(colocated, key=lambda profile: -profile.checkpoint_s)
        }

    def add_phase(self, phase: Phase, fraction: float | None = None, concurrent_phases: Sequence[Phase] = ()) -> float:
        """Add a phase's energy and traffic to the totals, and return its seconds.

        `fraction` is the part of the phase that counts towards one step. `concurrent_phases` is what other roles do
        meanwhile. The seconds are those of one micro-batch.
        """
        fraction = phase.often * phase.parts * (1.0 / self.requirements.steps if fraction is None else fraction)
        phase = _micro_batch(phase)
        role_profiles = self.profiles_by_role.get(phase.role, ())
        if not role_profiles:
            return 0.0
        work = [(profile, compute_s(phase, profile)) for profile in role_profiles]
        work += [
            (profile, other.often * compute_s(other, profile))
            for other in concurrent_phases
            for profile in self.profiles_by_role.get(other.role, ())
        ]
        task_count = len(role_profiles)  # the first items of `work` are this phase's, and the rest are concurrent
        active_fraction = self._active_fraction(task_count)
        joules = [seconds * profile.core_w for profile, seconds in work]
        self.joules += fraction * (active_fraction * sum(joules[:task_count]) + sum(joules[task_count:]))
        end_times = finish_times(work, active_fraction)
        checkpointed_at = end_times[:task_count]
        if phase.saves:
            checkpoint_times = finish_times(
                [(profile, phase.saves * self._checkpoint_s(profile)) for profile in role_profiles], active_fraction
            )
            checkpointed_at = [end + seconds for end, seconds in zip(checkpointed_at, checkpoint_times, strict=True)]
        computed_at = self._quorum_time(end_times[:task_count])
        ready_at = self._quorum_time(checkpointed_at)
        arrived_at = self._arrival_time(
            phase, role_profiles, checkpointed_at, self.profiles_by_role.get(phase.to, ()), fraction
        )
        phase_s = max([arrived_at, *end_times[task_count:]])
        if phase_s > arrived_at and self.requirements.head_start:
            # `head_start` lists the last phases of the previous cycle, during which the concurrent work already runs.
            # A separate accumulator times them, so that their energy and traffic are not counted twice.
            head_start = _CostAccumulator(self.requirements, self.profiles_by_role, self.links)
            phase_s = max(arrived_at, phase_s - sum(map(head_start.add_phase, self.requirements.head_start)))
        self.phase_seconds[f"{phase.role} {'evaluates' if phase.rates else 'computes'}"] += fraction * computed_at
        self.phase_seconds[f"{phase.role} saves"] += fraction * (ready_at - computed_at)
        if phase.to:
            self.phase_seconds[f"{phase.role} to {phase.to}"] += fraction * (arrived_at - ready_at)
        if concurrent_phases:
            waiting_s = fraction / phase.parts * (phase_s - arrived_at)
            self.phase_seconds[f"waiting for the {concurrent_phases[0].role}"] += waiting_s
        return phase.often * phase_s

    def period_s(self, timed_phases: Sequence[tuple[Phase, float]]) -> float:
        """Return the seconds between two micro-batches, given the phases that they pass and the seconds of each."""
        cpu_s, up_s, down_s = (defaultdict[NodeProfile, float](float) for _ in range(3))
        period = 0.0
        for index, (phase, _) in enumerate(timed_phases):
            piece = _micro_batch(phase)
            senders, receivers = (self.profiles_by_role.get(role, ()) for role in (phase.role, phase.to))
            for sender in senders:
                cpu_s[sender] += compute_s(piece, sender)
            for nodes, others, link_s in ((senders, receivers, up_s), (receivers, senders, down_s)):
                for node in nodes if others else ():
                    pairs = [(node.node, other.node) for other in others if other.node != node.node]
                    active_fraction = self._active_fraction(len(others))
                    cpu_s[node] += active_fraction * len(others) * node.message_end_s
                    link_s[node] += active_fraction * self._hub_traffic(piece.bytes, node, pairs)[1]
            returns = [later for later, (other, _) in enumerate(timed_phases) if other.role == phase.role][-1]
            if phase.window:
                period = max(period, sum(seconds for _, seconds in timed_phases[index : returns + 1]) / phase.window)
        busy_s = dict(zip(cpu_s, finish_times(list(cpu_s.items())), strict=True))
        for profiles in self.profiles_by_role.values():
            loads = [max(busy_s.get(node, 0.0), up_s[node], down_s[node]) for node in profiles]
            period = max(period, self._quorum_time(loads))
        return period

    def _checkpoint_s(self, profile: NodeProfile) -> float:
        """Nodes of one machine disturb each other's measurement, so the fastest counts for all."""
        return self._checkpoint_s_by_machine.get(profile.effective_facts.machine, profile.checkpoint_s)

    def _active_fraction(self, tasks: int) -> float:
        """Return the fraction of a role's tasks that work in a cycle, for which `chosen` of them are sampled."""
        return min(1.0, (self.requirements.chosen or tasks) / tasks)

    def _quorum_time(self, times: Sequence[float]) -> float:
        """Return when enough of the tasks with these finishing times are done for the cycle to go on.

        With sampling, the k-th fastest of m tasks drawn from n has the mean rank k (n + 1) / (m + 1).
        """
        if not times:
            return 0.0
        participants = min(len(times), self.requirements.chosen or len(times))
        if self.requirements.buffered:  # asynchronous: a cycle ends whenever enough updates have arrived
            return max(
                buffer_period(times, participants),
                sampled_period(times, participants, self.requirements.concurrency or len(times)),
            )
        # `waits_for` is the quorum as a fraction. The 1e-9 keeps a rounding error from adding one task.
        quorum_size = max(1, ceil(self.requirements.waits_for * participants - 1e-9))
        return sorted(times)[round(quorum_size * (len(times) + 1) / (participants + 1)) - 1]

    def _arrival_time(
        self,
        phase: Phase,
        role_profiles: Sequence[NodeProfile],
        ready_times: Sequence[float],
        others: Sequence[NodeProfile],
        fraction: float,
    ) -> float:
        """Return when the phase's messages have arrived at `others`, and account for their traffic."""
        if not others:
            return self._quorum_time(ready_times)
        size = phase.bytes
        if len(role_profiles) > 1 or len(others) == 1:  # many to one, or to each of several
            return max(self._gather_time(phase, role_profiles, ready_times, hub, fraction) for hub in others)
        hub, start_at = role_profiles[0], ready_times[0]  # one to many
        remote = [profile for profile in others if profile.node != hub.node]
        sent_bytes, seconds = self._hub_traffic(size, hub, [(hub.node, profile.node) for profile in remote], phase.cast)
        active_fraction = self._active_fraction(len(others))
        self._add_traffic(hub, sent_bytes, remote, size, fraction * active_fraction)
        queue_end = start_at + _handling_s(hub, others, active_fraction, phase.cast) + active_fraction * seconds
        times = [transfer_s(phase.node_bytes.get(other.node, size), hub, other, self.links) for other in others]
        return max(start_at + self._quorum_time(times), queue_end)

    def _gather_time(
        self,
        phase: Phase,
        role_profiles: Sequence[NodeProfile],
        ready_times: Sequence[float],
        hub: NodeProfile,
        fraction: float,
    ) -> float:
        """Return when `hub` has received all the messages that it waits for, and account for their traffic."""
        size = phase.bytes
        remote = [profile for profile in role_profiles if profile.node != hub.node]
        received_bytes, queued_s = self._hub_traffic(size, hub, [(profile.node, hub.node) for profile in remote])
        active_fraction = self._active_fraction(len(role_profiles))
        self._add_traffic(hub, received_bytes, remote, size, fraction * active_fraction)
        end_times = [
            seconds + transfer_s(phase.node_bytes.get(profile.node, size), profile, hub, self.links)
            for seconds, profile in zip(ready_times, role_profiles, strict=True)
        ]
        queue_end = min(ready_times) + _handling_s(hub, role_profiles, active_fraction) + active_fraction * queued_s
        return max(self._quorum_time(end_times), queue_end)

    def _hub_traffic(
        self, size: float, hub: NodeProfile, pairs: Sequence[tuple[str, str]], is_broadcast: bool = False
    ) -> tuple[float, float]:
        """Return the bytes and seconds at the hub's interfaces if each pair exchanges `size` bytes, one after another.

        A broadcast goes to the broker only once for all receivers.
        """
        direct = self.links.direct_links(pairs)
        relayed_count = len(pairs) - len(direct)
        broker_bytes = size * (min(1, relayed_count) if is_broadcast else relayed_count)
        seconds = broker_bytes / hub.bytes_s + sum(size / link.bytes_per_s for link in direct)
        return broker_bytes + size * len(direct), seconds

    def _add_traffic(
        self, hub: NodeProfile, hub_bytes: float, others: Iterable[NodeProfile], size: float, fraction: float
    ) -> None:
        """Count the messages of `size` bytes that the `others` exchange with the hub."""
        self.bytes += fraction * hub_bytes
        self.joules += fraction * sum([*(profile.byte_j * size for profile in others), hub.byte_j * hub_bytes])
