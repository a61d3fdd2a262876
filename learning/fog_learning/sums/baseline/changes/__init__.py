"""Tells a machine's sudden changes from its slow ones, for a live node and the replay of a log alike (ADR 111).

`machine.py` decides, from the graph's views of each window. `recent.py` keeps the recent baseline, and `slow.py` the
distance from the learned one. None of them does I/O or reads a clock: their days are counted in windows.
"""
