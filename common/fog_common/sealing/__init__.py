"""End-to-end encryption of a job, so that only its members can read or alter its messages (docs/how-to/tls.md). Read `sealer.py` first."""
