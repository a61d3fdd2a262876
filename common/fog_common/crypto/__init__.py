"""Ciphers, key derivation, and the signatures of user code that is sent to nodes. Read `cipher.py` first."""
