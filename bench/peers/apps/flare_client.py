"""The training script that each NVIDIA FLARE client runs in the benchmark, written with FLARE's Client API.

The environment names the workload (the job's settings) and the slot, which numbers this node's part of the data.
"""

import os

import nvflare.client as flare
import torch

from bench.peers.apps.training import Trainer
from bench.peers.apps.workload import SLOT_VARIABLE, Workload

if __name__ == "__main__":
    workload = Workload.from_environment()
    trainer = Trainer(workload, int(os.environ[SLOT_VARIABLE]))
    flare.init()
    while flare.is_running():
        model = flare.receive()
        weights = trainer.train(model.params, model.current_round + 1)
        params = {name: torch.from_numpy(value) for name, value in weights.items()} if workload.streams else weights
        flare.send(flare.FLModel(params=params, meta={"NUM_STEPS_CURRENT_ROUND": trainer.rows}))
        del model, weights, params
