"""What all programs share: logs, exit codes and systemd. Read `envelope.py` first."""
