"""Independent modules for the subsets that some jobs need: arriving, public and held-out rows, and views."""
