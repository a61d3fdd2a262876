"""Submits the benchmark's job to NVIDIA FLARE, or prints the state of that job, as FLARE's admin user.

The first argument is the folder of the admin's startup kit. It is followed by `submit JOB_FOLDER` or by `state`.
"""

import sys
from pathlib import Path

from nvflare.fuel.flare_api.flare_api import new_secure_session

if __name__ == "__main__":
    kit, verb, *arguments = sys.argv[1:]
    session = new_secure_session(Path(kit).name, kit, timeout=120.0, command_timeout=120.0)
    try:
        answer = session.submit_job(*arguments) if verb == "submit" else session.list_jobs()[0]["status"]
    finally:
        session.close()
    sys.stdout.write(f"\n{answer}\n")
