panels:
  - title: IID MNIST after 200 rounds, one seed
    kind: scatter
    x: {label: Payload saving (times fewer bytes), log: true}
    y: {label: Test accuracy}
    series:
      uncompressed: {x: [1], y: [0.9794]}
      quantize: {x: [8, 31], y: [0.9804, 0.9824], labels: [4 bits, 1 bit]}
      lowrank: {x: [47], y: [0.9799], labels: [rank 4]}
      ternary: {x: [92, 344, 612, 1100], y: [0.9797, 0.9751, 0.9725, 0.9603], labels: ["0.05", "0.01", "0.005", "0.0025"]}
      topk, with down = union: {x: [18, 157, 305], y: [0.9795, 0.9730, 0.9670], labels: ["0.01", "0.001", "0.0005"]}
      tcs, with down = union: {x: [76, 382], y: [0.9760, 0.9605], labels: ["0.011", "0.002"]}
