"""The entry point of the worker process: `python -m fog_agent.worker --fd N`."""

import gc
import os
import sys

if __name__ == "__main__":
    gc.disable()  # imports create many objects and no garbage, so collecting would only waste time
    from fog_agent.worker.threads import main

    gc.freeze()
    gc.enable()
    code = main(int(sys.argv[sys.argv.index("--fd") + 1]))
    if "onnxruntime" in sys.modules:
        # Skip the interpreter's shutdown. An inference that ends during it aborts the process, and the core dump would
        # contain the inputs of requests.
        os._exit(code)
    raise SystemExit(code)
