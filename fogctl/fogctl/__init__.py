"""The operator's command line. Start with app.py."""

from fog_common import deprecation

deprecation.install()
