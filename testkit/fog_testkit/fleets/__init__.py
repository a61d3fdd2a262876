"""Local fleets with TLS, with passwords, and with a standby on a cluster of servers. Read `tls.py` first."""
