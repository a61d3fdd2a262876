"""Exports trained models as ONNX files for serving, and checks ONNX files that users supply.

It needs `pip install 'foglearn[export]'`. Read `ops.py` first, which has the steps that a node runs in an export job.
`source.py` is the entry point for exporting or checking a single file.
"""
