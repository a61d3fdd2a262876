"""Runs served models on accelerators (ONNX Runtime's execution providers). Read `choice.py` first."""
