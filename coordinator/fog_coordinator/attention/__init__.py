"""Works out what needs a person's attention, and the next step for each item. It changes nothing, and does no I/O."""
