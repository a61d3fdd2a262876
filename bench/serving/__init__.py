"""Measures the latency, throughput, CPU time and memory of serving a model with real agents and workers."""
