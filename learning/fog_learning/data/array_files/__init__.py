"""Data sets that are stored as arrays: npz, idx, and those of scikit-learn. Read `npz.py` first."""
