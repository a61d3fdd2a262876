"""Ciphers, key derivation and the signatures of shipped code. Read `cipher.py` first."""
