"""Classify JPEGs that lie in the folders train/CLASS and test/CLASS."""

import random
import sys
from pathlib import Path

import numpy as np
import torch
from PIL import Image, ImageOps
from sklearn.metrics import f1_score
from torch import nn
from torch.utils.data import DataLoader, Dataset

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
    return f1_score(truth, predictions, average="macro")


def main(data=None, epochs=10):
    folder = Path(data) if data else sample_photos()
    model = network().to("cuda" if torch.cuda.is_available() else "cpu")
    optimizer = torch.optim.AdamW(model.parameters(), lr=2e-3, weight_decay=0.05)
    scheduler = torch.optim.lr_scheduler.CosineAnnealingLR(optimizer, epochs)
    train_loader, test_loader = load(folder, "train"), load(folder, "test")
    for epoch in range(1, epochs + 1):
        loss = train(model, train_loader, optimizer, scheduler)
        print(f"epoch {epoch}: loss {loss:.3f}, macro-F1 {evaluate(model, test_loader):.3f}")
    return model


if __name__ == "__main__":
    main(*sys.argv[1:2])
