"""Shows a serving node's captured examples and latest events to the operators that it names, and takes their labels."""
