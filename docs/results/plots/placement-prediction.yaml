# python -m bench.prediction: of three runs, the one with the median error.
panels:
  - title: Time of a training step
    kind: bar
    x: {label: example job}
    y: {label: ms}
    series:
      predicted:
        x: [digits, digits-noniid, fcddt, fcddt-auto, fedprox, fpl, gate, hostile, mnist-cnn, regression, sampling, sensors]
        y: [2.3, 3.8, 19.9, 21.2, 1.9, 17.9, 57.3, 3.0, 89.0, 4.0, 1.3, 8.6]
      measured:
        x: [digits, digits-noniid, fcddt, fcddt-auto, fedprox, fpl, gate, hostile, mnist-cnn, regression, sampling, sensors]
        y: [1.8, 3.0, 17.6, 23.5, 1.6, 21.1, 52.3, 2.9, 78.5, 3.9, 1.1, 10.6]
