"""Benchmarks of a fleet that uses three RabbitMQ nodes, PostgreSQL and an S3 store, all on loopback.

Read `fleet.py` first.
"""
