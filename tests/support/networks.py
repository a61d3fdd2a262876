"""Networks in the styles that researchers write them in, for tests of cutting. Those for text take 8 token ids."""

from __future__ import annotations

import torch
from torch import nn
from torch.nn import functional as F
from torch.nn.utils.rnn import pack_padded_sequence
from torch.utils.checkpoint import checkpoint, checkpoint_sequential

VOCABULARY = 17


class Normed(nn.Module):
    """Convolutions with BatchNorm, whose layers lie in one `features` as in torchvision."""

    def __init__(self, input_shape, classes, early=True):
        super().__init__()

        def stage(before, after, has_norm):
            norm = nn.BatchNorm2d(after) if has_norm else nn.Identity()
            return nn.Sequential(nn.Conv2d(before, after, 3, padding=1), norm, nn.ReLU(inplace=True))

        self.features = nn.Sequential(stage(input_shape[0], 4, early), stage(4, 6, early), stage(6, 6, True))
        self.classifier = nn.Linear(6, classes)

    def forward(self, x):
        x = F.adaptive_avg_pool2d(self.features(x), 1)
        return self.classifier(x.view(x.size(0), -1))


class UNet(nn.Module):
    def __init__(self, input_shape, classes):
        super().__init__()
        self.down = nn.Conv2d(input_shape[0], 3, 3, padding=1)
        self.bottom = nn.Conv2d(3, 3, 3, padding=1)
        self.up = nn.Conv2d(6, 3, 3, padding=1)
        self.head = nn.Linear(3, classes)

    def forward(self, x):
        skip = self.down(x)
        skip.relu_()
        x = F.interpolate(self.bottom(F.max_pool2d(skip, 2)), size=skip.shape[2:])
        x = self.up(torch.cat([x, skip], 1))
        x += skip
        return self.head(x.mean((2, 3)))


class Listed(nn.Module):
    def __init__(self, input_shape, classes):
        super().__init__()
        self.embed = nn.Linear(input_shape[-1], 8)
        self.blocks = nn.ModuleList(nn.Sequential(nn.Linear(8, 8), nn.Dropout(0.0), nn.GELU()) for _ in range(3))
        self.head = nn.Linear(8, classes)

    def forward(self, x):
        x = self.embed(x.flatten(1, -2))
        for block in self.blocks:
            x = x + block(x)
        return self.head(x.mean(1))


class VisionTransformer(nn.Module):
    """Has parameters outside of any block, and uses the batch size on both sides of each cut."""

    def __init__(self, input_shape, classes):
        super().__init__()
        self.patches = nn.Conv2d(input_shape[0], 8, 4, 4)
        self.token = nn.Parameter(torch.randn(1, 1, 8))
        self.layers = nn.ModuleList(nn.TransformerEncoderLayer(8, 2, 16, 0.0, batch_first=True) for _ in range(2))
        self.scale = nn.Parameter(torch.ones(8))
        self.head = nn.Linear(8, classes)

    def forward(self, x):
        size = x.shape[0]
        x = torch.cat([self.token.expand(size, -1, -1), self.patches(x).flatten(2).transpose(1, 2)], 1)
        for layer in self.layers:
            x = layer(x)
        return self.head((x[:, :1] * self.scale).reshape(size, 8))


class TextEncoder(nn.Module):
    """Has the sequence on the first axis, a causal mask in a buffer, and derives a mask from the tokens at its end."""

    def __init__(self, input_shape, classes):
        super().__init__()
        self.embed = nn.Embedding(VOCABULARY, 8, padding_idx=0)
        self.positions = nn.Embedding(input_shape[0], 8)
        self.register_buffer("causal", torch.ones(input_shape[0], input_shape[0]).triu(1).bool())
        self.encoder = nn.TransformerEncoder(nn.TransformerEncoderLayer(8, 2, 16, 0.0), 2, enable_nested_tensor=False)
        self.head = nn.Linear(8, classes)

    def forward(self, ids):
        x = self.embed(ids) + self.positions(torch.arange(ids.shape[1]))
        x = self.encoder(x.transpose(0, 1), self.causal, src_key_padding_mask=ids == 0).transpose(0, 1)
        kept = (ids != 0).unsqueeze(-1).to(x.dtype)
        return self.head((x * kept).sum(1) / kept.sum(1).clamp(min=1))


class PackedLstm(nn.Module):
    def __init__(self, input_shape, classes):
        super().__init__()
        self.embed = nn.Embedding(VOCABULARY, 6)
        self.lstm = nn.LSTM(6, 5, batch_first=True, bidirectional=True)
        self.head = nn.Linear(10, classes)

    def forward(self, x):
        ids = x.long()
        lengths = (ids != 0).sum(1).clamp(min=1)
        packed = pack_padded_sequence(self.embed(ids), lengths.cpu(), batch_first=True, enforce_sorted=False)
        _, (hidden, _) = self.lstm(packed)
        return self.head(torch.cat([hidden[-2], hidden[-1]], 1))


class Gru(nn.Module):
    def __init__(self, input_shape, classes):
        super().__init__()
        self.first = nn.GRU(input_shape[-1], 6)
        self.second = nn.GRU(6, 6)
        self.head = nn.Linear(6, classes)

    def forward(self, x):
        steps, hidden = self.first(x.flatten(1, -2).transpose(0, 1), x.new_zeros(1, x.size(0), 6))
        return self.head(self.second(steps, hidden)[0][-1])


class Bert(nn.Module):
    """transformers leaves the mask out when a batch has no padding."""

    def __init__(self, input_shape, classes, checkpointing=None):
        from transformers import BertConfig, BertForSequenceClassification

        super().__init__()
        sizes = {"hidden_size": 8, "num_hidden_layers": 2, "num_attention_heads": 2, "intermediate_size": 8}
        dropouts = {"hidden_dropout_prob": 0.0, "attention_probs_dropout_prob": 0.0}
        config = BertConfig(vocab_size=VOCABULARY, num_labels=classes, initializer_range=0.5, **sizes, **dropouts)
        self.model = BertForSequenceClassification(config)
        if checkpointing is not None:
            self.model.activation_checkpointing_enable(checkpointing)

    def forward(self, ids):
        return self.model(input_ids=ids, attention_mask=ids != 0).logits


class Wide(nn.Module):
    """Has `width` squared weights behind its first block, and draws random numbers for that block after them."""

    def __init__(self, input_shape, classes, width=300):
        super().__init__()
        self.first = nn.Linear(int(torch.Size(input_shape).numel()), 16)
        self.second = nn.Sequential(nn.Linear(16, width), nn.ReLU(), nn.Linear(width, width))
        self.head = nn.Linear(width, classes)
        nn.init.trunc_normal_(self.second[2].weight, std=0.02)
        nn.init.xavier_uniform_(self.first.weight)

    def forward(self, x):
        return self.head(self.second(self.first(x.flatten(1)).relu()))


class Checkpointed(Listed):
    """Has a checkpoint around one block, one around two blocks, and one inside a block."""

    def __init__(self, input_shape, classes, reentrant=False):
        super().__init__(input_shape, classes)
        self.last = _CheckpointedLayer(reentrant)
        self.reentrant = reentrant

    def forward(self, x):
        x = checkpoint(self.blocks[0], self.embed(x.flatten(1, -2)), use_reentrant=self.reentrant)
        x = checkpoint_sequential([*self.blocks[1:], torch.tanh, self.last], 2, x, use_reentrant=self.reentrant)
        return self.head(x.mean(1))


class _CheckpointedLayer(nn.Linear):
    def __init__(self, reentrant):
        super().__init__(8, 8)
        self.reentrant = reentrant

    def forward(self, x):
        return checkpoint(super().forward, x, use_reentrant=self.reentrant)


class LateInput(Listed):
    """Uses its examples again behind the last block."""

    def forward(self, x):
        hidden = self.blocks[0](self.embed(x.flatten(1, -2)))
        return self.head((hidden * x.flatten(1, -2)).mean(1))
