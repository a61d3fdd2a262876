"""An episode of `uav` as an animation: `flight` records it, `scene` lays it out, `svg` and `gif` draw it. Read `flight.py` first."""
