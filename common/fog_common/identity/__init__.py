"""Certificates and keys: the fleet's CA, enrolment tokens, signed requests and encrypted envelopes.

Read `interfaces.py` first.
"""
