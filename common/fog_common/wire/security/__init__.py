"""Enrolment, job keys, signatures and privacy reports as they travel. Read `enrolment.py` first."""
