"""A process imports only what it needs; each test asks a fresh interpreter."""

from __future__ import annotations

import os
import subprocess
import sys
from pathlib import Path

from support.cli import JOB, error_of
from support.paths import TESTS


def test_importing_the_agent_loads_no_file_transfer_module():
    script = (
        "import sys, fog_agent.app; sys.exit(' '.join({'fog_agent.daemon.file_cache', 'fog_common.files', "
        "'fog_common.transfer.endpoint'} & {*sys.modules}) or 0)"
    )
    subprocess.run([sys.executable, "-c", script], check=True)


def test_no_server_is_imported_while_http_is_off():
    code = """
import sys, fog_agent.app, fog_agent.worker.threads
from fog_agent.worker.http.startup import HttpConfig, HttpFrontend
HttpFrontend(None, HttpConfig(enabled=False)).open()
assert not {"starlette", "uvicorn", "httptools"} & sys.modules.keys()
"""
    subprocess.run([sys.executable, "-c", code], check=True)


def test_the_daemon_and_the_coordinator_import_no_reader_of_tables():
    script = (
        "import sys, fog_agent.app, fog_coordinator.shell.app; "
        "sys.exit(' '.join({'pyarrow', 'python_calamine'} & {*sys.modules}) or 0)"
    )
    subprocess.run([sys.executable, "-c", script], check=True)


def test_a_worker_imports_no_reader_of_tables_before_it_reads_one():
    script = (
        "import sys, fog_agent.worker.threads, fog_learning.training.backends.numpy, fog_learning.data.contents; "
        "sys.exit(' '.join({'pyarrow', 'python_calamine'} & {*sys.modules}) or 0)"
    )
    subprocess.run([sys.executable, "-c", script], check=True)


def test_the_daemon_does_not_import_cryptography():
    program = (
        "import sys, fog_agent.app, fog_common.bus.mqtt; print('fog_agent.daemon.certificate.renewer' in sys.modules, "
        "'cryptography' in sys.modules)"
    )
    assert (
        subprocess.run([sys.executable, "-c", program], capture_output=True, text=True, check=True, timeout=60).stdout
        == "True False\n"
    )


def test_fogctl_validate_and_help_import_no_heavy_library(tmp_path: Path) -> None:
    path = tmp_path / "job.yaml"
    path.write_text(JOB + "sead: 3\n")
    program = (
        "import sys; from fogctl.app import run; code = run(sys.argv[1:]); "
        "print([m for m in ('torch', 'numpy', 'paho', 'sklearn') if m in sys.modules], file=sys.stderr); sys.exit(code)"
    )
    ended = subprocess.run(
        [sys.executable, "-c", program, "validate", str(path), "--json"],
        capture_output=True,
        text=True,
        check=False,
        timeout=30,
    )
    assert ended.returncode == 2
    assert error_of(ended.stdout)["message"].startswith(f"{path}:4: sead: unknown key, did you mean 'seed'?")
    assert ended.stderr == "[]\n"
    ended = subprocess.run(
        [sys.executable, "-c", program, "--help"], capture_output=True, text=True, check=False, timeout=30
    )
    assert (ended.returncode, ended.stderr) == (0, "[]\n")


def test_a_backend_imports_only_the_libraries_that_it_uses():
    """torch.optim's first use and the meta device each import hundreds of modules: more than a second and 35 MB or more
    per worker.
    """
    code = """
import sys
from fog_learning.core.backend import open_backend
from fog_learning.job.sections import JobFile

def loaded(*names):
    print(*(name for name in names if name in sys.modules), sep=",")

def opened(name, **more):
    loaded("torch", "numpy", "fog_testkit.standins.integers")
    return open_backend(name, JobFile("j", {"name": "fedavg"}, {"name": "cnn"}), {"t": 0}, 4, **more)

opened("standin")
backend = opened("torch", env={}, evaluates=True)
loaded("torch", "numpy")
assert backend.preflight() == []
weights = backend.run("init", "s", {}, {})[0]["weights"]
weights = backend.run("train", "t", {"weights": weights}, {"round": 1, "steps": 2})[0]["weights"]
total = backend.run("accumulate", "s", {"sum": None, "add": weights}, {"n": 2})[0]["sum"]
backend.run("evaluate", "s", backend.run("mean", "s", {"sum": total}, {})[0], {})
loaded("sympy", "torch._dynamo", "sklearn", "scipy", "pandas")
"""
    done = subprocess.run([sys.executable, "-c", code], capture_output=True, text=True, check=False)
    assert done.stdout.splitlines() == ["", "fog_testkit.standins.integers", "torch,numpy", ""], done.stderr
    assert done.stderr == ""


def test_the_worker_needs_neither_torch_nor_onnx_and_turns_the_runtimes_telemetry_off():
    code = (
        "import os, sys, fog_agent.worker.threads; from support.entry import ManualWorker; ManualWorker('onnx');"
        "print(*{'torch', 'onnx', 'onnxruntime', 'starlette'} & set(sys.modules), os.environ['ORT_DISABLE_TELEMETRY'])"
    )
    env = {name: value for name, value in os.environ.items() if name != "ORT_DISABLE_TELEMETRY"}
    assert subprocess.check_output([sys.executable, "-c", code], cwd=TESTS, env=env, text=True) == "onnxruntime 1\n"


def test_tables_import_neither_numpy_nor_torch():
    code = (
        "import sys, fog_learning.data.tables.reader, fog_learning.models, fog_learning.data, "
        "fog_learning.data.partition, fog_learning.core.op_table\nimport fog_testkit.standins.integers\n"
        "fog_learning.models.resolve_model({'name': 'vgg16'}, (3, 32, 32), 10)\n"
        "print(*(m for m in ('numpy', 'torch', 'sklearn', 'PIL', 'pyarrow', 'python_calamine') if m in sys.modules))"
    )
    done = subprocess.run([sys.executable, "-c", code], capture_output=True, text=True, check=False)
    assert (done.stdout.strip(), done.stderr) == ("", "")


def test_solvers_are_loaded_when_a_problem_needs_one() -> None:
    program = (
        "import sys\n"
        "from fog_learning.protocols.offload.movement.planning import cheapest_plan\n"
        "from fog_learning.protocols.offload.movement.problem import movement_problem\n"
        "heavy = lambda: [name for name in ('torch', 'scipy', 'ortools') if name in sys.modules]\n"
        "cheapest_plan(movement_problem([[3]], compute_cost=1, error_cost=2))\n"
        "before = heavy()\n"
        "cheapest_plan(movement_problem([[3]], compute_cost=1, error_cost=2, compute_capacity=1))\n"
        "print(before, heavy())"
    )
    done = subprocess.run([sys.executable, "-c", program], capture_output=True, text=True, timeout=60, check=True)
    assert done.stdout == "[] ['ortools']\n"
