"""The wire types for enrolment, job keys, signatures and privacy reports. Read `enrolment.py` first."""
