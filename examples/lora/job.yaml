# DistilBERT with LoRA, trained by lora.py. The nodes need: pip install transformers peft
name: lora
method: {name: fedavg}
learner:
  import: "lora:learner"
  arguments:
    base: distilbert/distilbert-base-uncased   # a model of huggingface.co, which each node downloads once (268 MB)
    weights: null   # or the name of weights on the node, to use in place of those of `base`: a model's folder or a safetensors file.
                    # With a file, `base` can be a folder in this project that holds config.json and the tokenizer
    data: null      # null: made-up reviews. Or the name of each node's folder with texts.csv, whose columns are text and label (from 0)
    classes: 2
    rank: 8
  metrics: {accuracy: max, macro_f1: max}
train: {rounds: 3}
evaluation: {where: federated}
seed: 7
