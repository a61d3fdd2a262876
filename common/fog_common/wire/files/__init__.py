"""Requests for the chunks of a file that the coordinator stores, and descriptions of user code that is sent to nodes.

Read `chunks.py` first.
"""
