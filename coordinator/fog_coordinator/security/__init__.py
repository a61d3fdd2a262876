"""Access control: operators' roles and signatures, broker users, job keys, revocation and the audit log.

Read `operators.py` first for requests, and `job_keys.py` for sealed (end-to-end encrypted) jobs.
"""
