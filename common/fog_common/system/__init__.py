"""Small tools for the operating system: files, child processes, memory, logs and systemd.

Each file stands alone, so read the one you need.
"""
