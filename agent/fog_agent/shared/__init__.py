"""What the daemon and its workers share: the configuration and policy, the pipe between them, and common files.

Read `config.py` first, then `pipe_frames.py`.
"""
