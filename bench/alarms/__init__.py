"""Benchmarks of how alarms are kept, delivered and shown."""
