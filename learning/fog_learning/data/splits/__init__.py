"""Subsets that some jobs need: rows that arrive late, are public or are left out, and the views of sources. Each file stands alone."""
