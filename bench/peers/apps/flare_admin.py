"""FLARE's operator. Arguments: the folder of the startup kit, then `submit JOB_FOLDER`, or `state` to print the state of the only job."""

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
