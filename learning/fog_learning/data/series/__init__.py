"""Tables as time series, cut into windows. Read `windows.py` first."""

from fog_common.compat.deprecation import keep_old_names

keep_old_names(__name__)
