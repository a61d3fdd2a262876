"""Benchmarks of a fleet that uses three RabbitMQ nodes, PostgreSQL and an S3 store, all on loopback.

The fleet is `fog_testkit.fleets.cluster`.
"""
