"""What happens to a trained model: loading (`results/`), export to ONNX (`export/`), and answering requests (`inference/`).

Read `onnx_backend.py` first.
"""
