"""Compares foglearn with its peers, Flower and NVIDIA FLARE, on the same FedAvg jobs: `make bench-peers`.

Each system is deployed with TLS in its own Linux namespaces. docs/results/flower-and-flare.md describes the method.
"""
