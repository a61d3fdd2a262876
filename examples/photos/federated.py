"""Classify JPEGs that lie in the folders train/CLASS and test/CLASS."""

import random

import numpy as np
import torch
from PIL import Image, ImageOps
from torch import nn
from torch.utils.data import DataLoader, Dataset

import foglearn
from sample import sample_photos

CLASSES = ["circle", "line", "square", "triangle"]
SIZE = 32


class Photos(Dataset):
    def __init__(self, folder, augment):
        self.files = sorted(folder.glob("*/*.jpg"))
        self.augment = augment

    def __len__(self):
        return len(self.files)

    def __getitem__(self, index):
        file = self.files[index]
        image = Image.open(file).convert("RGB").resize((SIZE, SIZE))
        if self.augment:
            image = image.rotate(random.uniform(-15, 15))
            image = ImageOps.mirror(image) if random.random() < 0.5 else image
        pixels = torch.from_numpy(np.array(image)).permute(2, 0, 1) / 255
        return pixels, CLASSES.index(file.parent.name)


def load(folder, part):
    training = part == "train"
    return DataLoader(Photos(folder / part, augment=training), batch_size=16, shuffle=training)


def network():
    layers = []
    for inputs, outputs in ((3, 16), (16, 32), (32, 64)):
        layers += [nn.Conv2d(inputs, outputs, 3, stride=2, padding=1, bias=False), nn.BatchNorm2d(outputs), nn.ReLU()]
    return nn.Sequential(*layers, nn.Flatten(), nn.Dropout(0.2), nn.Linear(64 * (SIZE // 8) ** 2, len(CLASSES)))


def train(model, loader, optimizer, scheduler):
    model.train()
    device, total = next(model.parameters()).device, 0.0
    for images, labels in loader:
        loss = nn.functional.cross_entropy(model(images.to(device)), labels.to(device), label_smoothing=0.05)
        optimizer.zero_grad()
        loss.backward()
        nn.utils.clip_grad_norm_(model.parameters(), 1.0)
        optimizer.step()
        total += loss.item()
    scheduler.step()
    return total / len(loader)


@torch.no_grad()
def evaluate(model, loader):
    model.eval()
    device, truth, predictions = next(model.parameters()).device, [], []
    for images, labels in loader:
        truth += labels.tolist()
        predictions += model(images.to(device)).argmax(1).tolist()
    return foglearn.class_counts(truth, predictions)


def learner(context, data=None, epochs=10):
    def loader(part):  # called on first use, so that the result also loads where there is no data
        return lambda: load(context.data(data) if data else sample_photos(context.slot), part)

    model = network().to(context.device)
    optimizer = torch.optim.AdamW(model.parameters(), lr=2e-3, weight_decay=0.05)
    scheduler = torch.optim.lr_scheduler.CosineAnnealingLR(optimizer, epochs)
    loop = dict(train=train, evaluate=evaluate, optimizer=optimizer, scheduler=scheduler, keep_state=True)
    export = dict(example_input=torch.zeros(2, 3, SIZE, SIZE), classes=CLASSES, image=dict(scale=(0, 1), fit="stretch", resample="bicubic"))
    return foglearn.TorchLearner(context, model, loader("train"), loader("test"), **loop, **export)
