"""Loading, exporting and serving trained models.

`results/` loads the result of a job, `export/` converts it to ONNX, and `inference/` and `runtime/` answer requests.
Read `inference/messages.py` first, then `runtime/backend.py`.
"""
