"""Certificates, signed requests and the roles of operators. Read `authority.py` first."""
