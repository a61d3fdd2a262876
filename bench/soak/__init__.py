"""A fleet that works for hours under random faults, and a verdict on whether it lost anything or grew."""
