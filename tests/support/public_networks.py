"""Small networks with the habits of published code, which know nothing of `input_shape` and `classes`."""

from __future__ import annotations

import math
from dataclasses import dataclass

import torch
from torch import nn
from torch.nn import functional as F


class OwnArguments(nn.Sequential):
    def __init__(self, width=16, outputs=10):
        super().__init__(nn.Flatten(), nn.Linear(64, width), nn.Tanh(), nn.Linear(width, outputs))


class Words(nn.Module):
    def __init__(self, classes, tied=False, each=False):
        super().__init__()
        self.table = nn.Embedding(classes, 12)
        self.gru = nn.GRU(12, 12, batch_first=True)
        self.scores = nn.Linear(12, classes)
        self.each = each
        if tied:
            self.scores.weight = self.table.weight

    def forward(self, x):
        scores = self.scores(self.gru(self.table(x.long()))[0])
        return scores.transpose(1, 2) if self.each else scores[:, -1]


def pixels(classes):
    return nn.Sequential(nn.Conv2d(1, 6, 3, padding=1), nn.ReLU(), nn.Conv2d(6, classes, 3, padding=1))


class Shared(nn.Module):
    """Applies one layer in several places, as ALBERT does. That layer has two names."""

    def __init__(self, width=8):
        super().__init__()
        self.embed = nn.Linear(64, width)
        self.dense = nn.Linear(width, width)
        self.step = nn.Sequential(self.dense, nn.Tanh())
        self.norms = nn.ModuleList(nn.LayerNorm(width) for _ in range(3))
        self.head = nn.Linear(width, 10)

    def forward(self, x):
        x = self.embed(x.flatten(1))
        for norm in self.norms:
            x = norm(x + self.step(x))
        return self.head(x)


class Unused(nn.Module):
    """The loss depends neither on `spare` nor on `auxiliary`."""

    def __init__(self, squeezes=False):
        super().__init__()
        self.first, self.second = nn.Linear(64, 8), nn.Linear(8, 8)
        self.auxiliary, self.head = nn.Linear(8, 3), nn.Linear(8, 10)
        self.first.spare = nn.Parameter(torch.ones(2))
        self.squeezes = squeezes

    def forward(self, x):
        x = self.second(self.first(x.flatten(1)).tanh())
        self.auxiliary(x)
        return self.head(x.squeeze() if self.squeezes else x)


# -- in the manner of nanoGPT ----------------------------------------------------------------


@dataclass
class GPTConfig:
    block_size: int = 8
    vocab_size: int = 7
    n_layer: int = 3
    n_head: int = 2
    n_embd: int = 8


class _Attention(nn.Module):
    def __init__(self, config):
        super().__init__()
        self.c_attn = nn.Linear(config.n_embd, 3 * config.n_embd)
        self.c_proj = nn.Linear(config.n_embd, config.n_embd)
        self.n_head = config.n_head
        self.register_buffer("bias", torch.ones(1, 1, config.block_size, config.block_size).tril())

    def forward(self, x):
        rows, length, width = x.size()
        q, k, v = (part.view(rows, length, self.n_head, -1).transpose(1, 2) for part in self.c_attn(x).split(width, 2))
        scores = (q @ k.transpose(-2, -1)) / math.sqrt(k.size(-1))
        scores = scores.masked_fill(self.bias[:, :, :length, :length] == 0, float("-inf"))
        return self.c_proj((scores.softmax(-1) @ v).transpose(1, 2).contiguous().view(rows, length, width))


class _DecoderLayer(nn.Module):
    def __init__(self, config):
        super().__init__()
        width = config.n_embd
        self.ln_1, self.attn, self.ln_2 = nn.LayerNorm(width), _Attention(config), nn.LayerNorm(width)
        self.mlp = nn.Sequential(nn.Linear(width, 4 * width), nn.GELU(), nn.Linear(4 * width, width))

    def forward(self, x):
        x = x + self.attn(self.ln_1(x))
        return x + self.mlp(self.ln_2(x))


class GPT(nn.Module):
    def __init__(self, config):
        super().__init__()
        self.config = config
        self.transformer = nn.ModuleDict(
            {
                "wte": nn.Embedding(config.vocab_size, config.n_embd),
                "wpe": nn.Embedding(config.block_size, config.n_embd),
                "drop": nn.Dropout(0.0),
                "h": nn.ModuleList(_DecoderLayer(config) for _ in range(config.n_layer)),
                "ln_f": nn.LayerNorm(config.n_embd),
            }
        )
        self.lm_head = nn.Linear(config.n_embd, config.vocab_size, bias=False)
        self.transformer.wte.weight = self.lm_head.weight
        for parameter in self.parameters():
            if parameter.dim() == 2:
                nn.init.normal_(parameter, std=0.2)

    def forward(self, idx, targets=None):
        assert idx.size(1) <= self.config.block_size
        positions = torch.arange(0, idx.size(1), dtype=torch.long, device=idx.device)
        x = self.transformer.drop(self.transformer.wte(idx) + self.transformer.wpe(positions))
        for block in self.transformer.h:
            x = block(x)
        logits = self.lm_head(self.transformer.ln_f(x))
        return logits, None if targets is None else F.cross_entropy(logits.flatten(0, 1), targets.flatten())


def gpt(**config):
    return GPT(GPTConfig(**config))


# -- in the manner of the usual U-Net --------------------------------------------------------


def _double_conv(before, after):
    return nn.Sequential(
        *(nn.Conv2d(before, after, 3, padding=1, bias=False), nn.BatchNorm2d(after), nn.ReLU(inplace=True)),
        *(nn.Conv2d(after, after, 3, padding=1, bias=False), nn.BatchNorm2d(after), nn.ReLU(inplace=True)),
    )


class _Up(nn.Module):
    def __init__(self, before, after):
        super().__init__()
        self.up = nn.ConvTranspose2d(before, before // 2, kernel_size=2, stride=2)
        self.conv = _double_conv(before, after)

    def forward(self, low, skip):
        low = self.up(low)
        rows, columns = skip.size()[2] - low.size()[2], skip.size()[3] - low.size()[3]
        low = F.pad(low, [columns // 2, columns - columns // 2, rows // 2, rows - rows // 2])
        return self.conv(torch.cat([skip, low], dim=1))


class UNet(nn.Module):
    def __init__(self, n_channels, n_classes):
        super().__init__()
        self.inc = _double_conv(n_channels, 2)
        self.down1 = nn.Sequential(nn.MaxPool2d(2), _double_conv(2, 4))
        self.down2 = nn.Sequential(nn.MaxPool2d(2), _double_conv(4, 8))
        self.up1, self.up2 = _Up(8, 4), _Up(4, 2)
        self.outc = nn.Conv2d(2, n_classes, kernel_size=1)

    def forward(self, x):
        x1 = self.inc(x)
        x2 = self.down1(x1)
        return self.outc(self.up2(self.up1(self.down2(x2), x2), x1))


# -- in the manner of timm's ViT -------------------------------------------------------------


class DropPath(nn.Module):
    def __init__(self, rate):
        super().__init__()
        self.rate = rate

    def forward(self, x):
        if self.rate == 0 or not self.training:
            return x
        return x * x.new_empty((x.shape[0],) + (1,) * (x.ndim - 1)).bernoulli_(1 - self.rate).div_(1 - self.rate)


class _EncoderLayer(nn.Module):
    def __init__(self, dim, drop_path):
        super().__init__()
        self.norm1, self.qkv, self.proj = nn.LayerNorm(dim), nn.Linear(dim, 3 * dim), nn.Linear(dim, dim)
        self.norm2 = nn.LayerNorm(dim)
        self.mlp = nn.Sequential(nn.Linear(dim, 2 * dim), nn.GELU(), nn.Linear(2 * dim, dim))
        self.gamma = nn.Parameter(0.1 * torch.ones(dim))
        self.drop_path = DropPath(drop_path)

    def forward(self, x):
        q, k, v = self.qkv(self.norm1(x)).reshape(*x.shape[:2], 3, 2, -1).permute(2, 0, 3, 1, 4).unbind(0)
        x = x + self.drop_path(self.proj(F.scaled_dot_product_attention(q, k, v).transpose(1, 2).reshape(x.shape)))
        return x + self.drop_path(self.gamma * self.mlp(self.norm2(x)))


class VisionTransformer(nn.Module):
    def __init__(self, img_size=224, patch_size=16, in_chans=3, num_classes=1000, dim=8, depth=4, drop_path_rate=0.0):
        super().__init__()
        self.patch_embed = nn.Conv2d(in_chans, dim, patch_size, patch_size)
        self.cls_token = nn.Parameter(torch.zeros(1, 1, dim))
        self.pos_embed = nn.Parameter(torch.randn(1, (img_size // patch_size) ** 2 + 1, dim) * 0.02)
        rates = [rate.item() for rate in torch.linspace(0, drop_path_rate, depth)]
        self.blocks = nn.Sequential(*(_EncoderLayer(dim, rate) for rate in rates))
        self.norm, self.head = nn.LayerNorm(dim), nn.Linear(dim, num_classes)
        nn.init.trunc_normal_(self.cls_token, std=0.02)

    def forward_features(self, x):
        x = self.patch_embed(x).flatten(2).transpose(1, 2)
        x = torch.cat([self.cls_token.expand(x.shape[0], -1, -1), x], dim=1) + self.pos_embed
        return self.norm(self.blocks(x))

    def forward(self, x):
        return self.head(self.forward_features(x)[:, 0])


def vit_tiny(pretrained=False, **kwargs):
    return VisionTransformer(**{"img_size": 8, "patch_size": 4, "in_chans": 1, **kwargs})


# -- in the manner of torchvision's MobileNetV2 ----------------------------------------------


def _conv_norm_activation(before, after, kernel=3, stride=1, groups=1):
    conv = nn.Conv2d(before, after, kernel, stride, kernel // 2, groups=groups, bias=False)
    return nn.Sequential(conv, nn.BatchNorm2d(after), nn.ReLU6(inplace=True))


class _InvertedResidual(nn.Module):
    def __init__(self, before, after, stride):
        super().__init__()
        self.use_res_connect = stride == 1 and before == after
        self.conv = nn.Sequential(
            _conv_norm_activation(before, 2 * before, 1),
            _conv_norm_activation(2 * before, 2 * before, stride=stride, groups=2 * before),
            nn.Conv2d(2 * before, after, 1, bias=False),
            nn.BatchNorm2d(after),
        )

    def forward(self, x):
        return x + self.conv(x) if self.use_res_connect else self.conv(x)


class MobileNetV2(nn.Module):
    def __init__(self, num_classes=1000, dropout=0.2):
        super().__init__()
        self.features = nn.Sequential(
            _conv_norm_activation(1, 4),
            *(_InvertedResidual(*sizes) for sizes in ((4, 4, 1), (4, 6, 2), (6, 6, 1))),
            _conv_norm_activation(6, 12, 1),
        )
        self.classifier = nn.Sequential(nn.Dropout(dropout), nn.Linear(12, num_classes))

    def forward(self, x):
        return self.classifier(torch.flatten(F.adaptive_avg_pool2d(self.features(x), (1, 1)), 1))
