"""Tables as time series, cut into windows. Read `windows.py` first."""
