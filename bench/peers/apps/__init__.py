"""The code that Flower and NVIDIA FLARE run when they are compared with foglearn.

It runs in their virtual environments, so it must import nothing of foglearn.
"""
