"""Records the node's cameras and sensors into data sets. Read `store.py` first, which describes the files.

`manager.py` carries out the operators' orders, and runs `recorder.py` in a child process for each recording.
"""
