"""The recipes' list, their generated data, and the few lines in which a script for one process differs."""

import tempfile

import torch
from tokenizers import Tokenizer, models, pre_tokenizers
from torch.utils.data import DataLoader
from transformers import BertConfig, PreTrainedTokenizerFast

from paceline.integrations.huggingface import distributed
from tests.matrix.loops import OneProcess

BATCH, EXAMPLES, WORDS = 8, 38, 40
"""An epoch has five steps, and its last batch is short."""
PAD, END = 0, 1

RECIPES = {}
DATA = torch.Generator()
"""All data comes from this generator, so that another seed changes the data and not the initial weights."""


def recipe(function=None, *, calls_several_times=False):
    """Add a train function to `RECIPES`. Passes in turn mean something only if a step has several calls of a model."""

    def add(function):
        function.ways = ("chosen", "shares", "pipeline", *["turns"] * calls_several_times)
        RECIPES[function.__name__] = function
        return function

    return add(function) if function else add


def integers(low, high, *shape):
    return torch.randint(low, high, shape, generator=DATA)


def normal(*shape):
    return torch.randn(shape, generator=DATA)


def token_ids(shortest=3, longest=14):
    return integers(2, WORDS, int(integers(shortest, longest + 1))).tolist()


def sentence():
    return " ".join(f"w{each}" for each in token_ids())


def tokenizer():
    vocabulary = {"<pad>": PAD, "<end>": END} | {f"w{each}": each for each in range(2, WORDS)}
    words = Tokenizer(models.WordLevel(vocabulary, "<pad>"))
    words.pre_tokenizer = pre_tokenizers.WhitespaceSplit()
    names = ["input_ids", "attention_mask"]
    return PreTrainedTokenizerFast(
        tokenizer_object=words, pad_token="<pad>", eos_token="<end>", model_input_names=names
    )


def padded(sequences, value=PAD):
    return torch.nn.utils.rnn.pad_sequence([torch.as_tensor(each) for each in sequences], True, value)


def batches(examples, collate=None):
    return DataLoader(examples, batch_size=BATCH, collate_fn=collate)


def transformer_sizes(layers=4):
    return {"hidden_size": 32, "intermediate_size": 64, "num_hidden_layers": layers, "num_attention_heads": 2}


def bert_config(layers=4, **settings):
    no_dropout = {"hidden_dropout_prob": 0.0, "attention_probs_dropout_prob": 0.0}
    return BertConfig(vocab_size=WORDS, initializer_range=0.1, **transformer_sizes(layers), **no_dropout, **settings)


def adamw(parameters):
    return torch.optim.AdamW(parameters, lr=3e-3, eps=1e-3)


def trainer_arguments(worker):
    return {
        "output_dir": scratch_folder(worker),
        "per_device_train_batch_size": BATCH,
        "num_train_epochs": 1,
        "train_sampling_strategy": "sequential",
        "learning_rate": 5e-3,
        "adam_epsilon": 1e-3,
        "logging_steps": 2,
        "save_strategy": "no",
        "bf16": False,
        "use_cpu": True,
        "disable_tqdm": True,
    }


def scratch_folder(worker):
    return tempfile.mkdtemp(dir=worker.args["folder"])


def is_plain(worker):
    return isinstance(worker, OneProcess)


def trainer_class(cls, worker):
    return cls if is_plain(worker) else distributed(cls, worker)
