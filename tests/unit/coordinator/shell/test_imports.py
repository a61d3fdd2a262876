"""The coordinator runs for months, so it must not load libraries that it does not use."""

import subprocess
import sys

PROGRAM = """
import sys
from fog_coordinator.shell import app, leadership

def list_modules(process):
    print(*sys.modules)
    return 0

leadership.CoordinatorProcess.run = list_modules
app.main()
"""


def test_the_service_starts_without_heavy_libraries(tmp_path):
    (tmp_path / "coordinator.yaml").write_text("fleet: hall\n")
    command = [sys.executable, "-c", PROGRAM, "run", "--config", "coordinator.yaml", "--state-dir", "state"]
    modules = set(subprocess.run(command, cwd=tmp_path, capture_output=True, text=True, check=True).stdout.split())
    assert "sqlalchemy" in modules and (tmp_path / "state").is_dir()
    assert "apprise" not in modules
    assert not modules & {"numpy", "obstore", "onnxruntime", "psycopg", "pydantic", "rich", "sqlalchemy.orm", "torch"}
