"""`fcddt`, Fog Computing-based Decomposed Deep Training (Qian and Barzegaran 2021). Read `method.py` first."""
