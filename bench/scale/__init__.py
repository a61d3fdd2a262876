"""The coordinator with thousands of nodes: `python -m bench.scale`, explained in docs/scale.md."""
