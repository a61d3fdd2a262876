"""Statistics of a data set over the fleet, for `fogctl data stats`.

On a node, `source` reads the files, `measure` makes the figures that may leave, and `answer` seals them. At the operator, `pooling` joins the
figures of all nodes and `findings` says what stands out. Those two need no numpy.
"""
