"""Fine-tune a text classifier with LoRA. Only the adapters and the head are sent; the pretrained base stays on each node."""

import csv
import itertools
import random
from functools import cache
from pathlib import Path

import torch
from peft import LoraConfig, get_peft_model
from safetensors.torch import load_file
from torch.utils.data import DataLoader
from transformers import MODEL_FOR_SEQUENCE_CLASSIFICATION_MAPPING, AutoConfig, AutoModelForSequenceClassification, AutoTokenizer

import foglearn


def sample_reviews(slot, count=80):
    """Make up one node's reviews, with the label 0 for bad and 1 for good."""
    things = ["battery", "screen", "delivery", "manual", "camera", "keyboard", "support", "price"]
    bad = ["awful", "a disappointment", "useless", "worse than I feared", "poor", "a waste of time"]
    good = ["excellent", "a pleasure", "great", "better than I hoped", "superb", "worth every cent"]
    forms = ["The {} is {}.", "I think the {} is {}.", "After a week I can say that the {} is {}."]
    every = itertools.product(forms, things, enumerate([bad, good]))
    return random.Random(slot).sample([(form.format(thing, word), label) for form, thing, (label, words) in every for word in words], count)


def read_reviews(folder):
    with (folder / "texts.csv").open(newline="", encoding="utf-8-sig") as lines:
        return [(row["text"], int(row["label"])) for row in csv.DictReader(lines)]


def load_base(context, base, weights, classes):
    """Return the tokenizer and the pretrained model."""
    if (beside := Path(__file__).parent / base).is_dir():
        base = beside
    place = context.weights(weights) if weights else None
    if place is None or place.is_dir():
        source = place or base
        return AutoTokenizer.from_pretrained(source), AutoModelForSequenceClassification.from_pretrained(source, num_labels=classes)
    # A safetensors file holds only tensors, so the configuration and the tokenizer still come from `base`.
    config = AutoConfig.from_pretrained(base, num_labels=classes)
    model = MODEL_FOR_SEQUENCE_CLASSIFICATION_MAPPING[type(config)].from_pretrained(None, config=config, state_dict=load_file(place))
    return AutoTokenizer.from_pretrained(base), model


def train(model, loader, optimizer):
    total = 0.0
    for batch in loader:
        loss = model(**batch).loss
        optimizer.zero_grad()
        loss.backward()
        optimizer.step()
        total += loss.item()
    return total / len(loader)


def evaluate(model, loader):
    truth, predictions = [], []
    for batch in loader:
        truth += batch.pop("labels").tolist()
        predictions += model(**batch).logits.argmax(1).tolist()
    return foglearn.class_counts(truth, predictions)


def learner(context, base, weights=None, data=None, classes=2, rank=8, targets=("q_lin", "v_lin"), lr=1e-3):
    tokenizer, pretrained = load_base(context, base, weights, classes)
    adapters = LoraConfig(task_type="SEQ_CLS", r=rank, lora_alpha=2 * rank, target_modules=list(targets))
    model = get_peft_model(pretrained, adapters).to(context.device)

    def encode(texts, padding="longest"):
        tokens = tokenizer(list(texts), padding=padding, truncation=True, max_length=128, return_tensors="pt")
        return {name: tokens[name].to(context.device) for name in ("input_ids", "attention_mask")}

    def collate(rows):
        texts, labels = zip(*rows, strict=True)
        return encode(texts) | {"labels": torch.tensor(labels, device=context.device)}

    @cache
    def rows():
        return read_reviews(context.data(data)) if data else sample_reviews(context.slot)

    return foglearn.TorchLearner(
        context,
        model,
        lambda: DataLoader([row for index, row in enumerate(rows()) if index % 5], batch_size=8, shuffle=True, collate_fn=collate),
        lambda: DataLoader(rows()[::5], batch_size=32, collate_fn=collate),
        train=train,
        evaluate=evaluate,
        optimizer=torch.optim.AdamW([parameter for parameter in model.parameters() if parameter.requires_grad], lr),
        example_input=encode(["An example.", "Another, longer example."], padding="max_length"),  # an export takes only this length
        classes=classes,
    )
