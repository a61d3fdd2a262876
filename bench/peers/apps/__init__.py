"""The code that runs inside Flower and FLARE, in their environments. It imports nothing of foglearn."""
