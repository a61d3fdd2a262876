"""Independent modules for the subsets of a data set that only some jobs need.

`arrivals` lets rows arrive over time, `public` provides unlabelled rows that all nodes have in common, `exit_holdout`
holds out rows to calibrate early exits, and `views` gives each data source its own version of the images.
"""
