"""Predict one column of a CSV file from its numeric columns, with a small neural network."""

import csv
import io
import math
import re
from functools import cache
from pathlib import Path

import torch
from torch import nn
from torch.utils.data import DataLoader

import foglearn


def read_rows(file, features, label, classes):
    """Return (features, class) for each line of the file."""
    try:
        text = file.read_text("utf-8-sig")
    except UnicodeDecodeError:  # as Excel saves it on Windows
        text = file.read_text("cp1252", errors="replace")
    delimiter = max(",;\t", key=text.partition("\n")[0].count)
    reader = csv.DictReader(io.StringIO(text), delimiter=delimiter, restval="", skipinitialspace=True)
    decimal_commas = delimiter != "," and re.search(r"\d,\d", text) is not None
    wanted = {name.casefold(): name for name in (*features, label)}
    reader.fieldnames = [wanted.get(name.strip().casefold(), name) for name in reader.fieldnames or ()]
    if missing := [name for name in wanted.values() if reader.fieldnames.count(name) != 1]:
        raise ValueError(f"{file} has no column {', '.join(missing)} in its first line, or has it twice; correct `features` and `label` in job.yaml")
    rows = []
    for row in reader:
        if not any(row[name].strip() for name in reader.fieldnames):
            continue
        # Errors reach whoever runs the job, so they name the place and leave out the value.
        where = f"{file}, line {reader.line_num}"
        if any(row.get(None, ())):
            raise ValueError(f"{where} has more fields than the header")
        if (kind := row[label].strip()) not in classes:
            raise ValueError(f"{where}: {label} is none of {', '.join(classes)}; correct `classes` in job.yaml")
        rows.append((torch.tensor([number(row[name], f"{where}: {name}", decimal_commas) for name in features]), classes.index(kind)))
    return rows


def number(text, where, decimal_commas):
    if decimal_commas and "." in text:
        raise ValueError(f"{where} has a point, but the file has decimal commas; save it without thousands separators")
    try:
        if math.isfinite(value := float(text.replace(",", ".") if decimal_commas else text)):
            return value
    except ValueError:
        pass
    raise ValueError(f"{where} is not a number; fill it in or remove the line")


def train(model, loader, optimizer):
    device, total = next(model.parameters()).device, 0.0
    for x, y in loader:
        loss = nn.functional.cross_entropy(model(x.to(device)), y.to(device))
        optimizer.zero_grad()
        loss.backward()
        optimizer.step()
        total += loss.item()
    return total / len(loader)


def evaluate(model, loader):
    device, truth, predictions = next(model.parameters()).device, [], []
    for x, y in loader:
        truth += y.tolist()
        predictions += model(x.to(device)).argmax(1).tolist()
    return foglearn.class_counts(truth, predictions)


def learner(context, features, label, classes, data=None, hidden=32, lr=0.01):
    classes = [str(name) for name in classes]

    @cache
    def rows():
        if not data:
            return read_rows(Path(__file__).with_name("sample.csv"), features, label, classes)[context.slot :: context.slots]
        place = context.data(data)
        return [row for file in (sorted(place.glob("*.csv")) if place.is_dir() else [place]) for row in read_rows(file, features, label, classes)]

    def train_loader():
        kept = [row for index, row in enumerate(rows()) if index % 5]
        if len(kept) < 2:
            raise ValueError(f"this node has {len(rows())} rows, and needs at least 3")
        return DataLoader(kept, batch_size=16, shuffle=True, drop_last=len(kept) % 16 == 1)  # batch normalisation needs two rows

    def test_loader():
        return DataLoader(rows()[::5], batch_size=256)

    # The first layer learns each column's mean and variance. The nodes share them, so the model takes unscaled values.
    scale = nn.BatchNorm1d(len(features), affine=False, momentum=None)
    model = nn.Sequential(scale, nn.Linear(len(features), hidden), nn.ReLU(), nn.Linear(hidden, len(classes))).to(context.device)
    loop = dict(train=train, evaluate=evaluate, optimizer=torch.optim.AdamW(model.parameters(), lr))
    export = dict(example_input=torch.zeros(2, len(features)), classes=classes, features=features)
    return foglearn.TorchLearner(context, model, train_loader, test_loader, **loop, **export)
