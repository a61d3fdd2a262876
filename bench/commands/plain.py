"""The plainest programs that do the work of a row: `python plain.py PROGRAM ARGUMENT…`.

Each imports only what it needs, and nothing of foglearn. They check no input, and explain no result.
"""

from __future__ import annotations

import sys
from pathlib import Path
from typing import Any


def stats(file: str) -> None:
    import pandas as pd

    sys.stdout.write(str(pd.read_csv(file).describe(include="all")))


def answers(file: str) -> None:
    """Write a linear model's class and probabilities for each row, as CSV."""
    import numpy as np
    import pandas as pd

    values = pd.read_csv(file).select_dtypes("number").to_numpy(np.float32)
    scores = np.exp(values @ np.ones((values.shape[1], 3), np.float32) / values.shape[1])
    table = pd.DataFrame((scores / scores.sum(1, keepdims=True)).round(4), columns=["good", "worn", "bad"])
    table.assign(answer=table.columns[scores.argmax(1)]).to_csv(sys.stdout)


def module(file: str) -> None:
    """Apply a linear torch module to a table."""
    import pandas as pd
    import torch

    values = torch.tensor(pd.read_csv(file).select_dtypes("number").to_numpy())
    torch.nn.Linear(values.shape[1], 3)(values.float()).argmax(1)


def ridge(file: str) -> None:
    import pandas as pd

    table = pd.read_csv(file)
    labels = table.pop("label")
    _fit_and_test(((table - table.mean()) / table.std()).to_numpy("float32"), labels)


def baseline(file: str) -> None:
    """Score a log by the Mahalanobis distances of the means and spreads in a short and a long window."""
    import numpy as np
    import pandas as pd

    log = pd.read_csv(file, parse_dates=["time"], index_col="time").resample("1s").last().ffill()
    windows = [log.rolling(length, step=2) for length in (10, 500)]
    features = pd.concat([part for each in windows for part in (each.mean(), each.std())], axis=1).dropna().to_numpy()
    centred = features - features.mean(0)
    scores = ((centred @ np.linalg.pinv(np.cov(centred.T), hermitian=True)) * centred).sum(1)
    sys.stdout.write(f"{np.quantile(scores, 0.999)}\n")


def photos(graph: str, folder: str) -> Any:
    """Run an ONNX model on each photo, and return the outputs."""
    import numpy as np
    from PIL import Image, ImageOps

    session = _session(graph)
    (spec,) = session.get_inputs()
    outputs = []
    for file in sorted(Path(folder).rglob("*.jpg")):
        pixels = np.asarray(ImageOps.fit(Image.open(file).convert("RGB"), spec.shape[:1:-1]), np.float32)
        outputs.append(session.run(None, {spec.name: pixels.transpose(2, 0, 1)[None]})[0][0])
    return np.array(outputs)


def photo_ridge(graph: str, folder: str) -> None:
    """Fit a classifier on the outputs of an ONNX model."""
    _fit_and_test(photos(graph, folder), [file.parent.name for file in sorted(Path(folder).rglob("*.jpg"))])


def fedavg(nodes: str, rounds: str) -> None:
    """Train the job of examples/digits.yaml in one loop."""
    import torch
    from sklearn.datasets import load_digits

    images, labels = map(torch.tensor, load_digits(return_X_y=True))
    images = images.float() / 16
    model = torch.nn.Sequential(torch.nn.Linear(64, 64), torch.nn.ReLU(), torch.nn.Linear(64, 10))
    weights = torch.nn.utils.parameters_to_vector(model.parameters()).detach()
    for _ in range(int(rounds)):
        updates = []
        for share in torch.arange(len(labels)).chunk(int(nodes)):
            torch.nn.utils.vector_to_parameters(weights.clone(), model.parameters())
            optimizer = torch.optim.SGD(model.parameters(), lr=0.1, momentum=0.9)
            for batch in share[torch.randint(len(share), (20, 32))]:
                optimizer.zero_grad()
                torch.nn.functional.cross_entropy(model(images[batch]), labels[batch]).backward()
                optimizer.step()
            updates.append(torch.nn.utils.parameters_to_vector(model.parameters()).detach())
        weights = torch.stack(updates).mean(0)
        sys.stdout.write(f"{(model(images).argmax(1) == labels).float().mean()}\n")


def usage() -> None:
    """Print the help of a typer program."""
    import typer

    app = typer.Typer()
    app.command()(stats)
    app.command()(answers)
    app(["--help"])


def search(folder: str, *words: str) -> None:
    """Print the paragraph of the docs in which the words are most frequent, as a typer program would."""
    import typer

    paragraphs = [text for file in Path(folder).rglob("*.md") for text in file.read_text().split("\n\n")]
    typer.echo(max(paragraphs, key=lambda text: sum(map(text.lower().count, words))))


def echo(port: str, file: str = "") -> None:
    """Send a file or an empty message through the broker and back, as a typer program would, and print its digest."""
    import hashlib

    import typer
    from paho.mqtt.client import CallbackAPIVersion, Client

    def on_message(client: Client, _: object, message: Any) -> None:
        typer.echo(hashlib.sha256(message.payload).hexdigest())
        client.disconnect()

    client = Client(CallbackAPIVersion.VERSION2)
    client.on_message = on_message
    client.connect("127.0.0.1", int(port))
    client.subscribe("plain")
    client.publish("plain", Path(file).read_bytes() if file else b"")
    client.loop_forever()


def push(port: str, file: str) -> None:
    """Send an ONNX file through the broker, and check that it loads."""
    echo(port, file)
    _session(file)


def serve(graph: str, port: str, *columns: str) -> None:
    """Answer the three forms of request with Starlette on uvicorn."""
    import json

    import numpy as np
    import uvicorn
    from starlette.applications import Starlette
    from starlette.responses import JSONResponse, Response
    from starlette.routing import Route

    session = _session(graph)
    (spec,) = session.get_inputs()
    classes = np.array(["good", "worn", "bad"])

    async def infer(request: Any) -> Response:
        body = await request.body()
        json_length = int(request.headers.get("inference-header-content-length", len(body)))
        content = json.loads(body[:json_length])
        is_binary, is_plain = json_length < len(body), "inputs" not in content
        if is_plain:
            readings = content if isinstance(content, list) else [content]
            rows = np.array([[reading[name] for name in columns] for reading in readings], spec_type)
        elif is_binary:
            rows = np.frombuffer(body, spec_type, offset=json_length).reshape(content["inputs"][0]["shape"])
        else:
            rows = np.array(content["inputs"][0]["data"], spec_type).reshape(content["inputs"][0]["shape"])
        scores = session.run(None, {spec.name: rows})[0]
        names = classes[scores.argmax(1)].tolist()
        if is_plain:
            pairs = zip(names, scores.tolist(), strict=True)
            return JSONResponse([{"class": name, "output": row} for name, row in pairs])
        output = {"name": "output", "datatype": "FP32", "shape": scores.shape}
        if is_binary:
            text = json.dumps({"outputs": [output, {"name": "class", "data": names}]}).encode()
            return Response(text + scores.tobytes(), headers={"inference-header-content-length": str(len(text))})
        return JSONResponse({"outputs": [output | {"data": scores.ravel().tolist()}, {"name": "class", "data": names}]})

    spec_type = np.float64 if spec.type == "tensor(double)" else np.float32
    app = Starlette(routes=[Route("/v2/models/{model}/infer", infer, methods=["POST"])])
    uvicorn.run(app, port=int(port), log_level="error")


def _session(graph: str) -> Any:
    import onnxruntime

    options = onnxruntime.SessionOptions()
    options.intra_op_num_threads = 1  # further threads would spin, which counts as CPU time
    return onnxruntime.InferenceSession(graph, options)


def _fit_and_test(features: Any, labels: Any) -> None:
    from sklearn.linear_model import RidgeClassifier

    cut = len(labels) * 4 // 5
    sys.stdout.write(f"{RidgeClassifier().fit(features[:cut], labels[:cut]).score(features[cut:], labels[cut:])}\n")


if __name__ == "__main__":
    globals()[sys.argv[1]](*sys.argv[2:])
