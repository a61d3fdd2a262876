"""Compares foglearn with its peers: `make bench-peers`.

Flower and NVIDIA FLARE run the same FedAvg jobs, and LitServe and BentoML serve the same models. Each system is deployed
in its own Linux namespaces. docs/results/flower-and-flare.md and docs/results/serving.md describe the methods.
"""
