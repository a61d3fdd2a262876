"""The execution providers of ONNX Runtime, and how a worker chooses one. Read `choice.py` first."""
