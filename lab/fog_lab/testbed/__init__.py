"""Fixtures for tests, benchmarks and campaigns.

They are a live fleet with TLS, a simulated bad link, and a secure sum without a network. Each stands alone.
"""
