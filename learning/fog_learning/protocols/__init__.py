"""The protocols that several training methods share, written as state machines without I/O.

A protocol decides which nodes are asked to train, which updates count, and how to recover from a crash. Read
`star/descriptor.py` first, which describes synchronous rounds between one server and its trainers.
"""
