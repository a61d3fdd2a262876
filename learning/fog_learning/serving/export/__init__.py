"""Models as ONNX files: written from results of jobs, or checked if others wrote them. Needs the extra `export`; `source.py` is the way in.

Read `ops.py` first.
"""
