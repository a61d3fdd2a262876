"""Measures training rounds, monthly traffic and serving behind slow, lossy and flapping links.

The links are emulated between network namespaces, and carry real TCP. See docs/results/links.md.
"""
