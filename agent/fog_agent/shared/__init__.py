"""What both daemon and worker use: the configuration with its policy, the pipe between the two, and the files that both touch.

Read `config.py` first, then `pipe_frames.py`.
"""
