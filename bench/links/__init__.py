"""Rounds, bills and serving behind bad links, on real TCP in network namespaces. See docs/results/links.md."""
