"""Reproduces flexible parallel learning (FPL; Malandrino and Chiasserini 2021). Read `learning.py` first."""
