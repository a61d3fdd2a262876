"""Serves ViT-base whole on a board of 600 MB, in two stages on such boards, and in four on boards of 300 MB.

Each of the four stages is compared with a process that runs the same blocks once in ONNX Runtime alone. The whole model
and the two stages take turns in answering, with one thread a worker. The weights are random, because no figure depends
on them.
"""

from __future__ import annotations

import contextlib
import re
import subprocess
import sys
from collections.abc import Sequence
from pathlib import Path
from statistics import median
from tempfile import TemporaryDirectory
from typing import Any, Final

import numpy as np

import foglearn
from bench.cut.fleet import SeparateFleet, peak_mb
from bench.serving.clients import build_http_request, http_loop
from fog_common.wire.api.requests import SetNode
from fog_common.wire.serving.deployment import Export, StoredFile
from fog_learning.models.pretrained.graph_parts import join_blocks
from fog_learning.serving.inference.arrays import array_tensor, tensor_array
from foglearn.inference import InferenceClient
from foglearn.registry import Registry

BOARDS: Final = {"whole": (1, 600), "two": (2, 600), "four": (4, 300)}
"""The number of boards of each job, and their `memory_mb`."""
PHOTO: Final = np.random.default_rng(0).random((1, 3, 224, 224), np.float32)
TURNS, TURN_S, IN_FLIGHT = 3, 10.0, 4


def write_vit(file: Path) -> None:
    import torch
    import transformers

    model = transformers.ViTForImageClassification(transformers.ViTConfig(num_labels=1000)).eval()
    example, shapes = (torch.rand(2, *PHOTO.shape[1:]),), [{0: torch.export.Dim.DYNAMIC}]
    torch.onnx.export(
        model, example, file, input_names=["input"], dynamic_shapes=shapes, external_data=False, verbose=False
    )


def measure() -> dict[str, dict[str, Any]]:
    with (
        TemporaryDirectory(prefix="foglearn-bench-") as name,
        SeparateFleet(folder := Path(name), 7, broker="mosquitto", start_agents=False) as fleet,
        fleet.client(300.0) as client,
    ):
        write_vit(folder / "vit.onnx")
        agents = iter(fleet.agents)
        nodes = {job: [next(agents) for _ in range(count)] for job, (count, _) in BOARDS.items()}
        for job, (_, memory_mb) in BOARDS.items():
            for node in nodes[job]:
                client.ask(SetNode(node, tier="edge", site="home", rights=("aggregate", "see_samples")))
                fleet.start_agent(node, memory_mb=memory_mb)
        fleet.wait_for_nodes(client, len(fleet.agents))
        api, registry = foglearn.Fleet(client, contextlib.ExitStack()), Registry(client)
        registry.push(folder / "vit.onnx")
        export = registry.show("vit").exports["float32"]
        blocks = list(export.borders)
        work = np.cumsum([border.flops for border in export.borders.values()])
        cuts = {"whole": "none", "two": blocks[np.abs(work - work[-1] / 2).argmin()], "four": "auto"}
        entries, outputs = {}, {}
        for job, (entry, *helpers) in nodes.items():
            registry.push(folder / "vit.onnx", job)  # a model's name is served by one job
            changes = {"method.cut": cuts[job], "method.deadline_s": 60, "resources.threads": 1}
            handle = api.serve(job, nodes=entry, changes=changes | ({"placement.names": helpers} if helpers else {}))
            _, answer = InferenceClient(client, job).infer(
                [array_tensor(export.signature.inputs[0], PHOTO)], deadline_s=60
            )
            outputs[job] = tensor_array(answer.outputs[0])
            serving = handle.status().serving
            assert serving is not None
            (entries[job],) = (each for each in serving.nodes if each.node == entry)

        def rate(job: str) -> float:
            return http_loop(entries[job].url, build_http_request(job, PHOTO), IN_FLIGHT, TURN_S)[1]

        rates = [(rate("whole"), rate("two")) for _ in range(TURNS)]
        chain = entries["four"].cut
        assert chain
        lasts, boards = zip(*re.findall(r"(\S+) on ([\w-]+)", chain.taken), strict=True)
        ours = [peak_mb(*fleet.workers_of(node)) for node in boards]
        rate("four")
        busy = [peak_mb(*fleet.workers_of(node)) for node in boards]
        plain = plain_peaks(folder, export, [blocks.index(last) + 1 for last in lasts])
        return {
            "stage_memory": {"value": max(np.divide(ours, plain)), "mb": _listed(ours), "plain_mb": _listed(plain)},
            "stage_memory_busy": {"value": max(np.divide(busy, plain)), "mb": _listed(busy)},
            "stage_rate": {
                "value": median(two / whole for whole, two in rates),
                "whole_s": median(whole for whole, _ in rates),
                "two_s": median(two for _, two in rates),
            },
            "stage_whole_mb": {
                "value": peak_mb(*fleet.workers_of(nodes["whole"][0])),
                "plain_mb": plain_peaks(folder, export, [len(blocks)])[0],
            },
            "stage_difference": {"value": float(np.abs(outputs["four"] - outputs["whole"]).max())},
        }


def plain_peaks(folder: Path, export: Export, ends: Sequence[int]) -> list[float]:
    """Return the peak memory of ONNX Runtime for each stage. `ends` are the indices after the stages' last blocks."""

    def read(file: StoredFile) -> bytes:
        return next((folder / "coordinator").rglob(f"*{file.digest}*")).read_bytes()

    files, peaks = [export.blocks[name] for name in export.borders], []
    np.savez(tensors := folder / "tensors.npz", input=PHOTO)
    for first, end in zip([0, *ends], ends, strict=False):
        (stage := folder / "stage.onnx").write_bytes(join_blocks([read(file) for file in files[first:end]]))
        command = [sys.executable, "-P", Path(__file__).with_name("plain_stage.py"), stage, tensors, tensors]
        peaks.append(float(subprocess.check_output(command)))
    return peaks


def _listed(megabytes: Sequence[float]) -> str:
    return "/".join(f"{each:.0f}" for each in megabytes)
