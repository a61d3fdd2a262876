"""Benchmarks of cameras and sensors as sources of a served model. Each runs as `python -m bench.sources.NAME`."""
