"""The node's keys and certificate: enrolment and renewal. Read `join.py` first."""
