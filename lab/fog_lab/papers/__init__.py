"""The table of experiments that compare foglearn's results with those of published papers.

Each experiment is a module with a function `run(settings) -> ExperimentOutcome`. Read `base.py` first. An entry gives
the experiment's name, title, source, module and the data sets that it needs. Those come as groups of alternatives, so
`(("a", "b"), ("c",))` needs a or b, and also c. With `has_live_run`, a part of the experiment can also run on real
processes instead of the simulator.

These sources are cited by a short name:

- decomposed deep training (FCDDT): Qian and Barzegaran 2021, which splits a model between nodes and the cloud;
- flexible parallel learning (FPL): Malandrino and Chiasserini 2021, in which a junction layer joins the features of
  several data sources;
- network-aware learning: Tu et al. 2020, which moves training examples to where they cost least;
- fog learning: Hosseinalipour et al. 2020, which averages in a tree of clusters, inside which devices may run
  iterations ("turns") of consensus over device-to-device (D2D) links;
- BranchyNet: Teerapittayanon et al. 2016, on early exits;
- Neurosurgeon: Kang et al. 2017, on where to cut a model between a device and a server.
"""

from __future__ import annotations

from collections.abc import Mapping
from pathlib import Path
from typing import Final

from fog_common.errors import ConfigError
from fog_lab.papers.base import Experiment, ExperimentOutcome, ExperimentSettings

__all__ = ["EXPERIMENTS", "Experiment", "ExperimentOutcome", "ExperimentSettings", "data_paths", "find_experiment"]

_FCDDT: Final = "decomposed deep training (FCDDT)"
_FPL: Final = "flexible parallel learning (FPL)"
_NETWORK_AWARE: Final = "network-aware learning"

EXPERIMENTS: Final[dict[str, Experiment]] = {
    experiment.name: experiment
    for experiment in (
        Experiment(
            "fcddt-table2",
            "MNIST accuracy: centralized, federated, decomposed",
            f"{_FCDDT}, Table 2",
            "fcddt.table2",
            (("mnist",),),
        ),
        Experiment(
            "fcddt-table3",
            "CIFAR-10 accuracy: centralized, federated, decomposed",
            f"{_FCDDT}, Table 3",
            "fcddt.table3",
            (("cifar10", "cifar10-subset"),),
        ),
        Experiment(
            "fcddt-vgg16",
            "VGG-16 alone: accuracy, exactness and bytes",
            f"{_FCDDT}, Table 3",
            "fcddt.vgg16",
            (("cifar10", "cifar10-subset"),),
        ),
        Experiment(
            "fcddt-memory",
            "peak memory with VGG-16: centralized, federated, decomposed",
            f"{_FCDDT}, section 3",
            "fcddt.memory",
            (("cifar10", "cifar10-subset"),),
            has_live_run=True,
        ),
        Experiment(
            "fcddt-fig7", "accuracy by batch size", f"{_FCDDT}, Fig. 7", "fcddt.fig7", (("cifar10", "cifar10-subset"),)
        ),
        Experiment(
            "fcddt-fig8",
            "accuracy by straggler rate and batch size",
            f"{_FCDDT}, Fig. 8",
            "fcddt.fig8",
            (("cifar10", "cifar10-subset"),),
        ),
        Experiment(
            "fcddt-table4",
            "learning alongside critical traffic: delay and bandwidth",
            f"{_FCDDT}, Table 4",
            "fcddt.table4",
            (),
        ),
        Experiment(
            "fog-vs-fl",
            "parameters sent and device energy: a star against a tree of D2D clusters",
            "fog learning, section IV",
            "fog.fog_vs_fl",
            has_live_run=True,
        ),
        Experiment(
            "fog-cache",
            "accuracy gained per megabyte of shared examples, with unequal data",
            "fog learning, sections III-B 3 and IV 7",
            "fog.cache",
            (("mnist",),),
        ),
        *(
            Experiment(name, title, f"{_FPL}, {paper_section}", module, (("emnist-byclass-subset",),))
            for name, title, paper_section, module in (
                (
                    "fpl-fig5",
                    "validation loss by epoch: five sources that see the same characters",
                    "Fig. 5",
                    "fpl.fig5",
                ),
                ("fpl-fig6", "accuracy, parameters, training time and network overhead", "Fig. 6", "fpl.fig6"),
                ("fpl-table1", "energy and carbon", "Table I", "fpl.table1"),
                ("fpl-noisy", "a source turns to noise: its share of the junction", "section II", "fpl.noisy"),
            )
        ),
        *(
            Experiment(
                f"naware-{name}",
                title,
                f"{_NETWORK_AWARE}, {paper_section}",
                f"network_aware.{name}",
                (("mnist",),) if needs_training else (),
            )
            for name, title, paper_section, needs_training in (
                ("table2", "MNIST accuracy: centralised, federated, network-aware", "Table II", True),
                ("table3", "costs and accuracy: no movement, perfect and estimated information", "Table III", True),
                ("fig5", "costs and accuracy by the number of nodes", "Fig. 5", True),
                ("fig6", "costs and accuracy by the aggregation period", "Fig. 6", True),
                ("fig7", "costs and accuracy by connectivity", "Fig. 7", True),
                ("fig8", "costs by topology, over LTE and WiFi", "Fig. 8", False),
                ("theorems", "Theorems 2 to 6 compared with simulation", "section IV", False),
                ("scale", "time and memory of planning, compared with other solvers", "section IV-A 2", False),
            )
        ),
        *(
            Experiment(f"fog-{name}", title, f"fog learning, section {paper_section}", f"fog.{name}")
            for name, title, paper_section in (
                ("trees", "automatic trees against brute force, and on planted groups", "III-B"),
                ("mobility", "accuracy, time and energy by speed", "IV 10"),
                ("error", "the bound on the consensus error; automatic against fixed turns", "IV 3"),
                ("contributions", "contributions against exact Shapley values, with graded label noise", "IV 8"),
            )
        ),
        Experiment(
            "local-steps",
            "time to an accuracy: automatic against fixed local steps",
            "Chen et al. 2021",
            "stragglers.local_steps",
            (("mnist",),),
        ),
        Experiment(
            "fmtl-har",
            "error of a model per person: MOCHA, global, local",
            "Smith et al. 2017, Table 1",
            "personalised.fmtl_har",
            (("uci-har",),),
        ),
        Experiment(
            "hostile-nodes",
            "accuracy with 4 hostile nodes of 20, by aggregation rule",
            "Yin et al. 2018; Blanchard et al. 2017",
            "attacks.hostile",
        ),
        Experiment(
            "compression-auto",
            "time to an accuracy on unequal links: a codec per node, or one for all",
            "Chen et al. 2021",
            "compression.auto",
            (("mnist",),),
        ),
        Experiment(
            "participation",
            "rounds and seconds to an accuracy, by the rule that chooses the nodes",
            "Chen et al. 2021",
            "stragglers.participation",
        ),
        Experiment(
            "personal",
            "accuracy of each node by steps of adaptation, including nodes that never trained",
            "Fallah et al. 2020",
            "personalised.adaptation",
            (("mnist",),),
        ),
        Experiment(  # a cell is a radio base station with its devices
            "wireless-scheduling",
            "loss, time, energy and reliability by a cell's scheduler",
            "Chen et al. 2021",
            "wireless.scheduling",
            (("mnist",),),
        ),
        Experiment(  # multi-agent reinforcement learning of UAVs that serve requests; a start is the initial weights
            "marl-starts",
            "served fraction on unseen layouts: meta-learned, trained and random starts",
            "Hu et al. 2021",
            "marl.starts",
        ),
        Experiment(
            "fedbuff",
            "time to an accuracy on unequal nodes: asynchronous and synchronous",
            "Nguyen et al. 2022",
            "stragglers.fedbuff",
            (("mnist",),),
        ),
        Experiment(
            "fog-async",
            "time to an accuracy with one slow site: asynchronous and synchronous",
            "Nguyen et al. 2022",
            "stragglers.fog_async",
            (("mnist",),),
        ),
        Experiment(
            "early-exit",
            "accuracy and bytes with early exit",
            "BranchyNet",
            "inference.early_exit",
            (("mnist",), ("emnist-byclass-subset",)),
        ),
        Experiment(
            "compression",
            "rounds and bytes to an accuracy, by codec",
            "distributed learning over wireless; Sattler et al. 2020; Ozfatura et al. 2021",
            "compression.codecs",
            (("mnist",),),
        ),
        Experiment(
            "aircomp",
            "updates that add up over the air: error, accuracy, channel uses",
            "Zhu et al. 2020",
            "wireless.aircomp",
            (("mnist",),),
        ),
        Experiment(
            "wireless-factors",
            "seven factors of a cell, and the metrics that they affect",
            "Chen et al. 2021",
            "wireless.factors",
            (("mnist",),),
        ),
        Experiment(
            "distill",
            "accuracy and bytes per epoch: distillation against plain and compressed averaging",
            "distributed learning over wireless; Jeong et al. 2018; Itahara et al. 2021",
            "compression.distill",
            (("mnist",),),
        ),
        Experiment(
            "marl-uav",
            "requests that UAVs serve, by how they learn together",
            "Chen et al. 2021",
            "marl.uav",
            has_animations=True,
        ),
        Experiment("marl-agents", "2 to 6 UAVs: one agent for all, or one each", "Chen et al. 2021", "marl.agents"),
        Experiment(
            "leakage",
            "images rebuilt from updates and from activations, with each defence",
            "Geiping et al. 2020; He et al. 2019",
            "attacks.leakage",
            (("mnist",),),
            always_writes_plots=True,
        ),
        Experiment(
            "split-inference",
            "latency, energy and bytes by cut and link",
            "Neurosurgeon",
            "inference.split_inference",
            has_live_run=True,
        ),
    )
}


def data_paths(env: Mapping[str, str]) -> list[Path]:
    """Return the search paths of all data sets that the experiments read from files."""
    from fog_learning.data import dataset_search_paths

    names = {"digits"}  # scikit-learn has this data set, so no entry lists it, but files of that name come first
    for experiment in EXPERIMENTS.values():
        for group in experiment.data:
            names.update(group)
    return [path for name in sorted(names) for path in dataset_search_paths(name, {}, env)]


def find_experiment(name: str) -> Experiment:
    """Return the experiment with this name. Raise ConfigError (exit code 2) if there is none."""
    from fog_common.config import unknown_name_message

    if name not in EXPERIMENTS:
        raise ConfigError(f"{name!r}: {unknown_name_message(name, list(EXPERIMENTS), 'experiment')}")
    return EXPERIMENTS[name]
