"""FLARE's training script, on its Client API."""

import os

import nvflare.client as flare

from bench.peers.apps.training import Trainer
from bench.peers.apps.workload import SLOT_VARIABLE, Workload

if __name__ == "__main__":
    trainer = Trainer(Workload.from_environment(), int(os.environ[SLOT_VARIABLE]))
    flare.init()
    while flare.is_running():
        model = flare.receive()
        weights = trainer.train(model.params, model.current_round + 1)
        flare.send(flare.FLModel(params=weights, meta={"NUM_STEPS_CURRENT_ROUND": trainer.rows}))
