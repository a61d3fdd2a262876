"""A job from admission to its end. Read `fleet_state.py` first, then `admission.py`."""
