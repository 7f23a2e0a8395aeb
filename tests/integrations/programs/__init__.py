"""Programs that do not mention paceline, for `paceline run`. Each takes its output folder and its batch size."""

import json
import random
import shutil
from pathlib import Path

WORDS = 32

TRL_CONFIG = """\
model_name_or_path: base
dataset_name: {kind}-data
dtype: float32
bf16: false
use_cpu: true
use_peft: true
lora_dropout: 0.0
gradient_accumulation_steps: 2
num_train_epochs: 2
learning_rate: 0.01
adam_epsilon: 0.001
logging_steps: 1
save_steps: 4
report_to: none
"""


def write_project(folder: Path) -> None:
    """Write the scripts, a tiny Llama, and data and settings for `trl sft` and `trl dpo`."""
    import torch
    from tokenizers import Tokenizer, models, pre_tokenizers
    from transformers import LlamaConfig, LlamaForCausalLM, PreTrainedTokenizerFast

    torch.manual_seed(0)
    sizes = {"hidden_size": 32, "intermediate_size": 32, "num_attention_heads": 2, "initializer_range": 0.1}
    LlamaForCausalLM(LlamaConfig(vocab_size=WORDS, num_hidden_layers=2, **sizes)).save_pretrained(folder / "base")
    words = Tokenizer(models.WordLevel({"<pad>": 0, "<end>": 1} | {f"w{i}": i for i in range(2, WORDS)}, "<pad>"))
    words.pre_tokenizer = pre_tokenizers.WhitespaceSplit()
    tokenizer = PreTrainedTokenizerFast(tokenizer_object=words, pad_token="<pad>", eos_token="<end>")
    tokenizer.save_pretrained(folder / "base")
    draw = random.Random(0)

    def text() -> str:
        return "".join(f" w{draw.randrange(2, WORDS)}" for _ in range(draw.randrange(3, 9)))

    for kind, columns in {"sft": ["text"], "dpo": ["prompt", "chosen", "rejected"]}.items():
        (folder / f"{kind}-data").mkdir()
        rows = [json.dumps({column: text() for column in columns}) for _ in range(24)]
        (folder / f"{kind}-data" / "train.jsonl").write_text("\n".join(rows))
        (folder / f"{kind}.yaml").write_text(TRL_CONFIG.format(kind=kind))
    for script in Path(__file__).parent.glob("with_*.py"):
        shutil.copy(script, folder)
