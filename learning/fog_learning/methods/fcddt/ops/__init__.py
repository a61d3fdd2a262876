"""The ops of `fcddt`, which `op_table.py` registers.

Among the inputs and outputs, `local` is the weights of front and tail (at a stage, those that it has borrowed), `trunk`
those of the trunk or a stage, and `opt` the optimiser state. `rows` are a part's input and `cut` their gradient.
`features` are the last stage's output and `heads` the gradient of any part's output. A name that ends in a number is
that of a slot, or 0 between stages. The params `index` and `count` say which micro-batch of the `step` an op takes, and
`total` is the number of the step's labels that count.
"""
