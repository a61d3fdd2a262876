"""The job in which a node converts a trained model to ONNX. Read `method.py` first."""
