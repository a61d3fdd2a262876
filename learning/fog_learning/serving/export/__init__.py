"""Exports trained models as ONNX files for serving, and checks ONNX files that users supply.

It needs `pip install 'foglearn[export]'`. Read `ops.py` first, which has the steps that a node runs in an export job.
`source.py` is the entry point for exporting or checking a single file.
"""

OUT_OF_MEMORY_MARKERS = ("bad_alloc", "Failed to allocate", "Unable to allocate")
"""What the errors of onnxruntime and numpy say when memory is lacking."""
