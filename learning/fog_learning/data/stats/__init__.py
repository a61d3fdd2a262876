"""Statistics of a data set across the fleet, for `fogctl data stats`.

On a node, `source` reads the files, `measure` computes the statistics that may leave the node, and `answer` encrypts
them. On the operator's machine, `pooling` combines the statistics of all nodes and `findings` reports what stands out.
The last two do not need numpy.
"""
