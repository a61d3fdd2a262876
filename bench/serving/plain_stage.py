"""Runs one ONNX file once with ONNX Runtime alone, and prints the process's peak memory in MB.

python plain_stage.py MODEL.onnx INPUTS.npz OUTPUTS.npz
"""

import sys
from pathlib import Path

import numpy as np
import onnxruntime

if __name__ == "__main__":
    options = onnxruntime.SessionOptions()
    options.intra_op_num_threads = 1
    session = onnxruntime.InferenceSession(sys.argv[1], options, ["CPUExecutionProvider"])
    names = [output.name for output in session.get_outputs()]
    np.savez(sys.argv[3], **dict(zip(names, session.run(names, dict(np.load(sys.argv[2]))), strict=True)))
    peak_kib = int(Path("/proc/self/status").read_text().split("VmHWM:")[1].split()[0])
    sys.stdout.write(f"{peak_kib * 1024 / 1e6}\n")
