"""Who may do what: operators' roles and signatures, users at the broker, the keys of jobs, revocation and the audit log.

Read `operators.py` first for requests, and `job_keys.py` for sealed jobs.
"""
