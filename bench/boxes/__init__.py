"""Benchmarks of object detection."""
