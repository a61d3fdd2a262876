"""Tables as time series, cut into windows. Read `windows.py` first."""

from fog_common.compat.deprecation import alias_deprecated_names

alias_deprecated_names(__name__)
