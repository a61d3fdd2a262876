"""Find discs in noisy images. The network returns a dict with two outputs, and each has its own loss."""

import torch
from torch import nn
from torch.nn import functional
from torch.utils.data import DataLoader, StackDataset

import foglearn

SIZE = 24


def discs(count, seed):
    """Draw images, each with the mask of its disc and the disc's radius as a share of the image."""
    generator = torch.Generator().manual_seed(seed)
    x, y, size = torch.rand(3, count, 1, 1, 1, generator=generator)
    grid, radius = torch.linspace(0, 1, SIZE), 0.15 + 0.2 * size
    mask = (torch.hypot(grid - x, grid[:, None] - y) < radius).float()
    return StackDataset(image=mask + 0.7 * torch.randn(mask.shape, generator=generator), mask=mask, radius=radius.flatten())


def block(inputs, outputs, stride=1):
    return nn.Sequential(nn.Conv2d(inputs, outputs, 3, stride, padding=1, bias=False), nn.BatchNorm2d(outputs), nn.ReLU())


class Net(nn.Module):
    def __init__(self, width):
        super().__init__()
        self.fine, self.coarse = block(1, width), block(width, 2 * width, stride=2)
        self.mask = nn.Conv2d(3 * width, 1, 3, padding=1)
        self.radius = nn.Linear(2 * width, 1)

    def forward(self, image):
        fine = self.fine(image)
        coarse = self.coarse(fine)
        both = torch.cat([fine, functional.interpolate(coarse, scale_factor=2)], dim=1)
        return {"mask": self.mask(both), "radius": self.radius(coarse.mean((2, 3))).squeeze(1)}


class Discs(foglearn.TorchLearner):
    def __init__(self, context, width=8, lr=0.01):
        model = Net(width).to(context.device)
        train_loader = DataLoader(discs(128, seed=2 * context.slot), batch_size=16, shuffle=True)
        test_loader = DataLoader(discs(32, seed=2 * context.slot + 1), batch_size=32)
        optimizer = torch.optim.Adam(model.parameters(), lr)
        super().__init__(context, model, train_loader, test_loader, optimizer=optimizer, example_input=torch.zeros(2, 1, SIZE, SIZE))

    def predict(self, loader):
        for batch in loader:
            moved = {name: tensor.to(self.context.device) for name, tensor in batch.items()}
            yield self.model(moved["image"]), moved

    def train_model(self, loader, round):
        means = {"loss": 0.0, "mask_loss": 0.0, "radius_loss": 0.0}
        for outputs, batch in self.predict(loader):
            mask_loss = functional.binary_cross_entropy_with_logits(outputs["mask"], batch["mask"])
            radius_loss = functional.l1_loss(outputs["radius"], batch["radius"])
            loss = mask_loss + round.config["radius_weight"] * radius_loss
            self.optimizer.zero_grad()
            loss.backward()
            self.optimizer.step()
            for name, value in zip(means, (loss, mask_loss, radius_loss), strict=True):
                means[name] += value.item() / len(loader)
        return means

    def evaluate_model(self, loader):
        both = either = error = 0
        for outputs, batch in self.predict(loader):
            found, true = outputs["mask"] > 0, batch["mask"] > 0
            both += (found & true).sum().item()
            either += (found | true).sum().item()
            error += (outputs["radius"] - batch["radius"]).abs().sum().item()
        # Counts are summed over the nodes, and job.yaml computes the IoU of all pixels from the sums.
        return {"intersection": foglearn.Count(both), "union": foglearn.Count(either), "radius_error": error / len(loader.dataset)}
