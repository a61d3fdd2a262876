"""Simulates one run of the experiments that compare compression codecs for federated averaging.

A server (the root) and its trainers form a star, and the run records accuracy and bytes after each round.
"""

from __future__ import annotations

from typing import Any, Final, Literal

from msgspec import Struct, field

from fog_common.wire.byte_counters import ByteUse
from fog_lab.papers.fixed_fleet import (
    CLOUD_NODE,
    FixedFleet,
    FixedFleetResult,
    first_round_reaching,
    on_lan,
    star_tasks,
)
from fog_learning.job.compression_scheme import Scheme
from fog_sim.links import NodeModel

SLOW_NODE: Final = NodeModel(op_overhead_s=0.5)
"""A deliberately slow node. The simulator (FixedFleet) checks once per virtual second whether to stop, so shorter
rounds would waste computation after the target is reached.
"""


class CodecPair(Struct, frozen=True):
    """The uplink and downlink codecs, each written like "topk 0.01". An empty `down` means the same codec as `up`."""

    up: str
    down: str = ""

    def __str__(self) -> str:
        return _scheme_title(self.up) + (f", {_scheme_title(self.down)} down" if self.down else "")

    def job_section(self) -> dict[str, Any]:
        """The job's section `compression`."""
        return {"up": _scheme_as_job_value(self.up), "down": _scheme_as_job_value(self.down or self.up)}


DENSE: Final = CodecPair("none")


def _scheme_as_job_value(text: str) -> Any:
    """Convert a codec with its parameter (a scheme) to the form in a job file: "topk 0.01" becomes {"topk": 0.01}."""
    scheme = Scheme.parse(text)
    if not scheme.amount:
        return scheme.codec
    return {scheme.codec: int(scheme.amount) if scheme.amount >= 1 else scheme.amount}


def _scheme_title(text: str) -> str:
    match Scheme.parse(text):
        case Scheme("none"):
            return "dense"
        case Scheme("quantize", bits):
            return f"{bits:g} bits" if bits > 1 else f"{bits:g} bit"
        case Scheme(codec, fraction) if 0 < fraction < 1:
            return f"{codec} 1/{1 / fraction:.0f}"
    return text


class LinkBytes(Struct, frozen=True):
    """The mean bytes through one trainer's link since the job began. A broadcast counts at each receiver."""

    up: float
    """The bytes of the tensors that the trainer has sent."""
    down: float
    """The bytes of the tensors sent to the trainer, including uncompressed models."""
    wire: float
    """All bytes in both directions, with headers, MQTT topics, acknowledgements and the root's checkpoint replicas."""

    @property
    def payload(self) -> float:
        return self.up + self.down


class RunHistory(Struct, frozen=True):
    """The history of a run. Entry i of each list describes the state after round i + 1."""

    accuracies: list[float | None]
    link_bytes: list[LinkBytes]
    parts: dict[ByteUse, int]
    """The bytes that all nodes have sent up to the last of these rounds, by purpose (payload, headers and so on)."""

    def rounds_to_accuracy(self, accuracy: float) -> int | None:
        """Return the number of the first round that reaches the accuracy, or None if no round does."""
        for round_number, measured in enumerate(self.accuracies, 1):
            if measured is not None and measured >= accuracy:
                return round_number
        return None


class CompressionSetup(Struct, frozen=True, kw_only=True):
    """The parameters of the federated averaging job on which codecs are compared.

    If `divide` is set, the inputs are divided by it and not shifted. Otherwise they are standardised with the mean and
    deviation of all nodes' data, which a job file calls the "shared" scale.
    """

    data: str = "mnist"
    model: dict[str, Any] = field(default_factory=lambda: {"name": "mlp", "hidden": [128]})
    partition: Literal["iid", "shards"] = "iid"
    nodes: int = 10
    steps: int = 20
    batch: int = 32
    lr: float = 0.05
    momentum: float = 0.9
    rounds: int = 200
    evaluate_every: int = 1
    divide: float | None = None

    def spec(self, codecs: CodecPair, seed: int) -> dict[str, Any]:
        """Return the content of the job file."""
        scale = "shared" if self.divide is None else {"shift": [0], "divide": [self.divide]}
        return {
            "name": "compression",
            "method": {"name": "fedavg", "local_steps": self.steps},
            "model": self.model,
            "data": {"name": self.data, "partition": {"kind": self.partition}, "scale": scale},
            "train": {"rounds": self.rounds, "batch_size": self.batch, "lr": self.lr, "momentum": self.momentum},
            "evaluation": {"every": self.evaluate_every},
            "seed": seed,
            **({} if codecs == DENSE else {"compression": codecs.job_section()}),
        }

    def simulate(self, codecs: CodecPair, target: float | None, seed: int) -> RunHistory:
        """Run all rounds, or those up to the first that reaches the accuracy `target`."""
        spec = self.spec(codecs, seed)
        tasks = star_tasks(spec, self.nodes)
        fixed_fleet = FixedFleet(
            spec,
            tasks,
            links=on_lan,
            node_model=lambda task: CLOUD_NODE if task.tier == "cloud" else SLOW_NODE,
            seed=seed,
            replica_holder=tasks[1].name,
        )
        link_bytes_by_round: dict[int, LinkBytes] = {}
        bytes_by_use_by_round: dict[int, dict[ByteUse, int]] = {}

        def record_bytes(round_number: int) -> None:
            so_far = fixed_fleet.results_so_far()
            link_bytes_by_round[round_number] = self._link_bytes(so_far, fixed_fleet.root)
            bytes_by_use_by_round[round_number] = so_far.parts

        fixed_fleet.on_round = record_bytes
        run = fixed_fleet.run(
            should_stop=lambda history: target is not None and first_round_reaching(target, history) is not None
        )
        accuracies = [record.numbers.get("accuracy") for record in run.history]
        target_round = RunHistory(accuracies, [], {}).rounds_to_accuracy(target) if target else None
        last_round = target_round or len(accuracies)
        return RunHistory(
            accuracies[:last_round],
            [link_bytes_by_round[round_number] for round_number in range(1, last_round + 1)],
            bytes_by_use_by_round[last_round],
        )

    def _link_bytes(self, run: FixedFleetResult, root: str) -> LinkBytes:
        # The "ideal" counters hold the bytes of tensors alone, and count a broadcast ("cast") only once. The root's
        # share is the downlink, where each broadcast must be added again for all receivers but the first.
        up = run.ideal_bytes - run.ideal_root_bytes
        down = run.ideal_root_bytes + (self.nodes - 1) * run.ideal_cast_bytes
        # In this star, all of a node's traffic passes its "far" network interface.
        wire = sum(traffic.total for name, traffic in run.far.items() if name != root)
        return LinkBytes(up / self.nodes, down / self.nodes, wire / self.nodes)
