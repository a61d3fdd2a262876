"""Measures drift detection and the loop, which retrains a served model as labels arrive.

The results are in docs/results/retraining.md. The data is MNIST if $FOGLEARN_DATA has it, and 8x8 digits otherwise.
"""
