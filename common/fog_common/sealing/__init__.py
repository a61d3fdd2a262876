"""Sealing is the end-to-end encryption of a job, so that only its members can read or alter its messages.

Read `sealer.py` first. docs/how-to/tls.md describes it for users.
"""
