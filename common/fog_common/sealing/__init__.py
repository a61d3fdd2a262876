"""Sealing: what only the members of a job can read or alter (docs/how-to/tls.md)."""
