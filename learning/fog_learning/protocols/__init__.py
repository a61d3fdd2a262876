"""State machines that several methods share. A protocol decides who is called, which updates count, and how to recover.

Read `star/descriptor.py` first.
"""
