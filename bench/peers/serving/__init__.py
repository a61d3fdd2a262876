"""Compares how foglearn, LitServe and BentoML serve the same ONNX files: the part `serving` of `make bench-peers`.

docs/results/serving.md describes the method.
"""
