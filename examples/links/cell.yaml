# A links file, not a job: `fogctl sim examples/digits.yaml --nodes 8 --links examples/links/cell.yaml`. See `fogctl docs wireless`.
cell:
  speed_m_s: 15          # the nodes drive around within a radius of 500 m
  scheduler:
    by: joint            # random | random_blocks | proportional_fair | fastest | joint
    blocks: 3            # 200 kHz each, so a round has at most three updates
    time_s: 1.0          # each node's budgets for one round
    energy_j: 0.02
