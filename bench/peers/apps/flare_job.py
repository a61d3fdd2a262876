"""Defines the benchmark's job for NVIDIA FLARE, with FLARE's own FedAvg.

Run as a program, it reads the workload (the job's settings) from the environment, and exports the job to the folder
`bench` in the working directory.
"""

from pathlib import Path
from typing import Final

from nvflare.app_common.workflows.fedavg import FedAvg
from nvflare.client.config import ExchangeFormat
from nvflare.job_config.api import FedJob
from nvflare.job_config.script_runner import FrameworkType, ScriptRunner

from bench.peers.apps.flare_server import ArrayPersistor
from bench.peers.apps.workload import Workload

POLL_S: Final = 0.2
"""The polling interval, in place of FLARE's defaults.

Those are 2 s between a client's requests and 0.5 s between the server's checks, which would be most of a round.
"""
DEFAULT_CHECK_S: Final = 0.5

if __name__ == "__main__":
    workload = Workload.from_environment()
    job = FedJob(name="bench", min_clients=workload.nodes)
    persistor = job.to_server(ArrayPersistor(), id="persistor")
    job.to_server(
        FedAvg(
            num_clients=workload.nodes,
            num_rounds=workload.rounds,
            persistor_id=persistor,
            task_check_period=POLL_S if workload.polls_fast else DEFAULT_CHECK_S,
            enable_tensor_disk_offload=workload.streams,
            memory_gc_rounds=int(workload.streams),
        )
    )
    if workload.polls_fast:
        job.to_server({"server": {"task_request_interval": POLL_S}})
    if workload.streams:
        framework, exchanged = FrameworkType.PYTORCH, ExchangeFormat.PYTORCH
    else:
        framework, exchanged = FrameworkType.NUMPY, ExchangeFormat.NUMPY
    job.to_clients(
        ScriptRunner(
            script=str(Path(__file__).with_name("flare_client.py")),
            framework=framework,
            server_expected_format=exchanged,
            memory_gc_rounds=int(workload.streams),
        )
    )
    job.export_job(str(Path.cwd()))
