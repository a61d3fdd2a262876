"""The code that the peers run when they are compared with foglearn.

It runs in their virtual environments, so it must import nothing of foglearn.
"""
