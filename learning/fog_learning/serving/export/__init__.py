"""Exports the results of jobs as ONNX files, and checks ONNX files that others wrote. Needs the extra `export`.

Read `ops.py` first, which is what a node runs. `source.py` is the entry point for exporting or checking a file.
"""
