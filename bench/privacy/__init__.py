"""Measures the costs of secure aggregation and of differential privacy: `python -m bench --only privacy`."""
