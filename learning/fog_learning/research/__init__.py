"""Methods from research papers, with the protocols and environments that only they use.

Most readers can skip this folder. Its methods are as fully supported as those in `methods/`, and are laid out in the
same way: read `NAME/method.py` first.
"""
