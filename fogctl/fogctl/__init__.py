"""The operator's command line. Start with app.py."""

from fog_common.compat import deprecation

deprecation.install()
