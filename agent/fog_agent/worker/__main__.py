"""`python -m fog_agent.worker --fd N`: the worker process."""

import gc
import sys

if __name__ == "__main__":
    gc.disable()  # imports make many objects, and all of them stay
    from fog_agent.worker.threads import main

    gc.freeze()
    gc.enable()
    raise SystemExit(main(int(sys.argv[sys.argv.index("--fd") + 1])))
