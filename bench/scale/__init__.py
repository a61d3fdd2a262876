"""The coordinator with thousands of nodes: `python -m bench.scale`, explained in docs/results/scale.md."""
