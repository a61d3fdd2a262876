"""What a coordinator does if its journal is lost, out of date, damaged or in an earlier format.

Read `adoption.py` first.
"""
