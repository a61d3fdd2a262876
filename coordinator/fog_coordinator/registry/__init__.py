"""The model registry: versions, tags, exports, model cards and lineage. Read `registry.py` first."""
