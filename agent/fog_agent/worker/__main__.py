"""`python -m fog_agent.worker --fd N`: the worker process."""

import gc
import os
import sys

if __name__ == "__main__":
    gc.disable()  # imports make many objects, and all of them stay
    from fog_agent.worker.threads import main

    gc.freeze()
    gc.enable()
    code = main(int(sys.argv[sys.argv.index("--fd") + 1]))
    if (
        "onnxruntime" in sys.modules
    ):  # a run that ends while the interpreter shuts down aborts the process, and a core dump would hold inputs
        os._exit(code)
    raise SystemExit(code)
