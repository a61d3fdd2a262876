# Links, not a job: `fogctl sim examples/digits.yaml --nodes 8 --links examples/links/cell.yaml` (docs/methods/wireless.md).
cell:
  speed_m_s: 15          # the nodes drive around in a disc of 500 m
  scheduler:
    by: joint            # random | random_blocks | proportional_fair | fastest | joint
    blocks: 3            # of 200 kHz each: at most three updates a round
    time_s: 1.0          # budgets of a node in a round
    energy_j: 0.02
