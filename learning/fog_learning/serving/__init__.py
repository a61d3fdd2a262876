"""What happens to a trained model: loading (`results/`), export to ONNX (`export/`), and answering requests (`inference/`, `runtime/`).

Read `inference/messages.py` first, then `runtime/backend.py`.
"""
