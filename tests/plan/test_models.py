"""Model descriptions compared with published sizes and torch's counters, and their input errors."""

import json
import subprocess
import sys
from pathlib import Path
from typing import Any

import pytest
import torch
from torch import Tensor, nn
from torch.utils.checkpoint import checkpoint
from torch.utils.flop_counter import FlopCounterMode

import paceline.nn
from examples.bytes_lm import GPT, VOCABULARY
from paceline import cli
from paceline.costs.units import Count
from paceline.errors import JobError
from paceline.plan import Transformer, describe, transformer
from tests.support.traced_modules import from_module


def decoder(kind: str, layers: int, hidden: int, heads: int, ffn: int, vocabulary: int, **more: Any) -> dict[str, Any]:
    """A config with the names that most have."""
    table = {"model_type": kind, "num_hidden_layers": layers, "hidden_size": hidden, "num_attention_heads": heads}
    kv = {"num_key_value_heads": heads}
    return table | kv | {"intermediate_size": ffn, "vocab_size": vocabulary} | more


LLAMA = {"model_type": "llama", "hidden_size": 4096, "num_hidden_layers": 32, "num_attention_heads": 32}
PUBLISHED: dict[str, tuple[dict[str, Any], int]] = {
    "gpt2": (
        {"model_type": "gpt2", "n_embd": 768, "n_layer": 12, "n_head": 12, "vocab_size": 50257, "n_positions": 1024},
        124_439_808,
    ),
    "opt-125m": (
        {"model_type": "opt", "hidden_size": 768, "num_hidden_layers": 12, "num_attention_heads": 12, "ffn_dim": 3072,
         "vocab_size": 50272, "max_position_embeddings": 2048},
        125_239_296,
    ),
    "llama-2-7b": (LLAMA | {"intermediate_size": 11008, "vocab_size": 32000}, 6_738_415_616),
    "llama-3-8b": (
        LLAMA | {"intermediate_size": 14336, "num_key_value_heads": 8, "vocab_size": 128256}, 8_030_261_248,
    ),
    "llama-3.1-405b": (
        {"model_type": "llama", "hidden_size": 16384, "num_hidden_layers": 126, "num_attention_heads": 128,
         "intermediate_size": 53248, "num_key_value_heads": 8, "vocab_size": 128256},
        405_853_388_800,
    ),
    "mistral-7b": (
        LLAMA | {"model_type": "mistral", "intermediate_size": 14336, "num_key_value_heads": 8, "vocab_size": 32000},
        7_241_732_096,
    ),
    "mixtral-8x7b": (
        LLAMA | {"model_type": "mixtral", "intermediate_size": 14336, "num_key_value_heads": 8, "vocab_size": 32000,
                 "num_local_experts": 8, "num_experts_per_tok": 2},
        46_702_792_704,
    ),
    "qwen2-7b": (
        {"model_type": "qwen2", "hidden_size": 3584, "num_hidden_layers": 28, "num_attention_heads": 28,
         "intermediate_size": 18944, "num_key_value_heads": 4, "vocab_size": 152064},
        7_615_616_512,
    ),
    "gpt-neox-20b": (
        {"model_type": "gpt_neox", "hidden_size": 6144, "num_hidden_layers": 44, "num_attention_heads": 64,
         "intermediate_size": 24576, "vocab_size": 50432, "tie_word_embeddings": False},
        20_554_567_680,
    ),
    "gpt-j-6b": (
        {"model_type": "gptj", "n_embd": 4096, "n_layer": 28, "n_head": 16, "vocab_size": 50400, "n_positions": 2048},
        6_050_882_784,
    ),
    "gpt-neo-1.3b": (
        {"model_type": "gpt_neo", "hidden_size": 2048, "num_layers": 24, "num_heads": 16, "vocab_size": 50257,
         "max_position_embeddings": 2048},
        1_315_575_808,
    ),
    "bloom-7b1": (
        {"model_type": "bloom", "n_embed": 4096, "n_layer": 30, "n_head": 32, "vocab_size": 250880}, 7_069_016_064,
    ),
    "falcon-40b": (
        {"model_type": "falcon", "hidden_size": 8192, "num_hidden_layers": 60, "num_attention_heads": 128,
         "num_kv_heads": 8, "vocab_size": 65024, "bias": False, "new_decoder_architecture": True},
        41_303_293_952,
    ),
    "falcon-rw-1b": (
        {"model_type": "falcon", "hidden_size": 2048, "num_hidden_layers": 24, "num_attention_heads": 32,
         "vocab_size": 50304, "multi_query": False, "parallel_attn": False, "bias": True, "alibi": True},
        1_311_625_216,
    ),
    "mpt-7b": (
        {"model_type": "mpt", "d_model": 4096, "n_layers": 32, "n_heads": 32, "vocab_size": 50432}, 6_649_286_656,
    ),
    "qwen1.5-moe-a2.7b": (
        decoder("qwen2_moe", 24, 2048, 16, 5632, 151936, moe_intermediate_size=1408, num_experts=60,
                num_experts_per_tok=4, shared_expert_intermediate_size=5632),
        14_315_784_192,
    ),
    "qwen3-8b": (decoder("qwen3", 36, 4096, 32, 12288, 151936, num_key_value_heads=8, head_dim=128), 8_190_735_360),
    "qwen3-30b-a3b": (
        decoder("qwen3_moe", 48, 2048, 32, 6144, 151936, num_key_value_heads=4, head_dim=128,
                moe_intermediate_size=768, num_experts=128, num_experts_per_tok=8),
        30_532_122_624,
    ),
    "gemma-2b": (decoder("gemma", 18, 2048, 8, 16384, 256000, num_key_value_heads=1, head_dim=256), 2_506_172_416),
    "gemma-2-9b": (decoder("gemma2", 42, 3584, 16, 14336, 256000, num_key_value_heads=8, head_dim=256), 9_241_705_984),
    "gemma-3-1b": (decoder("gemma3_text", 26, 1152, 4, 6912, 262144, num_key_value_heads=1, head_dim=256), 999_885_952),
    "phi-2": (decoder("phi", 32, 2560, 32, 10240, 51200), 2_779_683_840),
    "phi-3-mini": (decoder("phi3", 32, 3072, 32, 8192, 32064), 3_821_079_552),
    "olmo-7b": (decoder("olmo", 32, 4096, 32, 11008, 50304), 6_888_095_744),
    "olmo-2-7b": (decoder("olmo2", 32, 4096, 32, 11008, 100352), 7_298_617_344),
    "command-r": (decoder("cohere", 40, 8192, 64, 22528, 256000), 34_980_831_232),
    "command-r-plus": (
        decoder("cohere", 64, 12288, 96, 33792, 256000, num_key_value_heads=8, use_qk_norm=True), 103_810_674_688,
    ),
    "stablelm-3b": (decoder("stablelm", 32, 2560, 32, 6912, 50304), 2_795_443_200),
    "deepseek-v2-lite": (
        decoder("deepseek_v2", 27, 2048, 16, 10944, 102400, max_position_embeddings=163840, kv_lora_rank=512,
                qk_rope_head_dim=64, qk_nope_head_dim=128, v_head_dim=128, moe_intermediate_size=1408,
                n_routed_experts=64, n_shared_experts=2, num_experts_per_tok=6, first_k_dense_replace=1),
        15_706_484_224,
    ),
    "deepseek-v3": (
        decoder("deepseek_v3", 61, 7168, 128, 18432, 129280, max_position_embeddings=163840, kv_lora_rank=512,
                q_lora_rank=1536, qk_rope_head_dim=64, qk_nope_head_dim=128, v_head_dim=128, moe_intermediate_size=2048,
                n_routed_experts=256, n_shared_experts=1, num_experts_per_tok=8, first_k_dense_replace=3),
        671_026_404_352,
    ),
    "starcoder2-7b": (decoder("starcoder2", 32, 4608, 36, 18432, 49152, num_key_value_heads=4), 7_173_923_840),
    "bert-base": (
        decoder("bert", 12, 768, 12, 3072, 30522, max_position_embeddings=512, architectures=["BertForMaskedLM"]),
        109_514_298,
    ),
    "roberta-base": (
        decoder("roberta", 12, 768, 12, 3072, 50265, max_position_embeddings=514, type_vocab_size=1), 124_697_433,
    ),
}  # fmt: skip


def config(folder: Path, table: Any) -> str:
    path = folder / "config.json"
    path.write_text(json.dumps(table))
    return str(path)


@pytest.mark.parametrize("name", PUBLISHED)
def test_parameters_are_the_published_ones(name: str, tmp_path: Path) -> None:
    table, parameters = PUBLISHED[name]
    assert int(describe(config(tmp_path, table)).parameters) == parameters


def test_experts_that_work_on_a_token(tmp_path: Path) -> None:
    found = describe(config(tmp_path, PUBLISHED["mixtral-8x7b"][0]), sequence=4096)
    assert int(found.active_parameters) == 12_879_925_248
    dense = describe(config(tmp_path, PUBLISHED["mistral-7b"][0]), sequence=4096)
    assert 1 < found.forward_flops / dense.forward_flops < 2
    for name, billions in (("qwen3-30b-a3b", 3.3), ("deepseek-v2-lite", 2.7), ("deepseek-v3", 37.6)):
        active = describe(config(tmp_path, PUBLISHED[name][0])).active_parameters
        assert active / 1e9 == pytest.approx(billions, abs=0.06)


def plain_gpt() -> GPT:
    return GPT(context=64, width=96, layers=3, heads=4)


def tokens(batch: int = 2) -> Tensor:
    return torch.randint(0, VOCABULARY, (batch, 64), generator=torch.Generator().manual_seed(0))


def test_a_module_has_the_parameters_and_operations_that_torch_counts() -> None:
    model, ids = plain_gpt(), tokens()
    with FlopCounterMode(display=False) as counter:
        model(ids)
    before = {name: value.clone() for name, value in model.state_dict().items()}
    found = from_module(model, ids)
    assert int(found.parameters) == sum(p.numel() for p in model.parameters())
    assert found.forward_flops * 2 == pytest.approx(counter.get_total_flops())
    assert all(value.equal(before[name]) for name, value in model.state_dict().items())
    assert next(model.parameters()).device.type == "cpu"
    assert not model._forward_hooks


def test_kept_bytes_are_those_that_autograd_saves() -> None:
    model, ids = plain_gpt(), tokens()
    own = {p.untyped_storage()._cdata for p in (*model.parameters(), *model.buffers())}
    saved: dict[int, Tensor] = {}

    def pack(tensor: Tensor) -> Tensor:
        if tensor.untyped_storage()._cdata not in own:
            saved.setdefault(tensor.untyped_storage()._cdata, tensor)
        return tensor

    with torch.autograd.graph.saved_tensors_hooks(pack, lambda tensor: tensor):
        model(ids)
    measured = sum(tensor.untyped_storage().nbytes() for tensor in saved.values())
    assert from_module(model, ids).kept * 2 == pytest.approx(measured, rel=0.02)


def test_five_numbers_agree_with_the_module() -> None:
    """The same GPT by its numbers: the operations of its layers."""
    found = from_module(plain_gpt(), tokens())
    shape = Transformer(3, 96, 4, 64, VOCABULARY, positions=64)
    assert transformer(shape).forward_flops == pytest.approx(found.forward_flops, rel=0.02)
    assert transformer(shape).parameters == pytest.approx(found.parameters, rel=0.05)


def test_gpt3_by_its_numbers() -> None:
    found = describe("96,12288,96,2048,51200")
    assert found.parameters == pytest.approx(174.6e9, rel=0.001)
    layer = sum(x.kept_bytes for x in transformer(found.shape, fused=False).layers if x.name in ("attention", "mlp"))  # type: ignore[arg-type]
    assert layer == 2048 * 12288 * (34 + 5 * 96 * 2048 / 12288)  # Korthikanti et al. 2022, equation 1


class Recommender(nn.Module):
    def __init__(self) -> None:
        super().__init__()
        self.users = paceline.nn.Embedding(10_000_000, 16)
        self.words = paceline.nn.Embedding(None, 16, mode="mean")
        self.top = nn.Linear(32, 1)

    def forward(self, user: Tensor, words: Tensor) -> Tensor:
        return self.top(torch.cat([self.users(user), self.words(words)], 1))


def test_a_recommender_with_tables() -> None:
    found = from_module(Recommender(), torch.zeros(8, dtype=torch.int64), torch.zeros(8, 5, dtype=torch.int64))
    assert found.tables == {"users": (10_000_000, 16), "words": (0, 16)}
    assert int(found.parameters) == 33
    assert found.forward_flops == 2 * 32


class Layers(nn.Module):
    """Calls the items of a list, which has no forward of its own; the first is checkpointed."""

    def __init__(self) -> None:
        super().__init__()
        self.items = nn.ModuleList(nn.Linear(64, 64) for _ in range(3))

    def forward(self, x: Tensor) -> Tensor:
        first, *rest = self.items
        x = checkpoint(first, x, use_reentrant=False)
        for item in rest:
            x = item(x)
        return x


def products(features: int, gates: int) -> int:
    """Of a recurrent layer of 64 states: a product with the input and one with the state for each gate."""
    return 2 * gates * 64 * (features + 64)


@pytest.mark.parametrize(
    ("model", "inputs", "flops"),
    [
        (Layers(), (torch.ones(4, 64),), 3 * 2 * 64 * 64),
        (nn.TransformerEncoder(nn.TransformerEncoderLayer(64, 4, 128, batch_first=True), 2), (torch.ones(4, 10, 64),),
         2 * (2 * 10 * 4 * 64 * 64 + 4 * 10 * 10 * 64 + 2 * 10 * 2 * 64 * 128)),
        (nn.LSTM(32, 64, batch_first=True), (torch.ones(4, 10, 32),), 10 * products(32, 4)),
        (nn.GRU(32, 64, 2, batch_first=True), (torch.ones(4, 10, 32),), 10 * (products(32, 3) + products(64, 3))),
        (nn.Bilinear(8, 16, 3), (torch.ones(4, 8), torch.ones(4, 16)), 2 * 8 * 16 * 3),
    ],
    ids=lambda value: type(value).__name__ if isinstance(value, nn.Module) else "",
)  # fmt: skip
def test_products_are_counted_once(model: nn.Module, inputs: tuple[Tensor, ...], flops: int) -> None:
    assert from_module(model, *inputs).forward_flops == flops


def test_a_module_may_hold_other_than_parameters(capfd: pytest.CaptureFixture[str]) -> None:
    """A generator and a tensor that is no buffer; both stay as they are. Errors are said once."""
    model = nn.Linear(16, 4)
    model.draw, model.scale = torch.Generator(), torch.ones(4)  # type: ignore[assignment]
    model.register_forward_hook(lambda module, _, out: out * module.scale)
    assert from_module(model, torch.ones(8, 16)).forward_flops == 2 * 16 * 4
    assert model(torch.ones(8, 16)).shape == (8, 4)
    with pytest.raises(JobError, match="forward pass of Linear cannot be traced"):
        from_module(model, torch.ones(8, 5))
    assert capfd.readouterr().err == ""


def test_batch_size_is_inferred_from_inputs() -> None:
    """The flat indices of bags are not examples, nor is a dictionary."""
    words = nn.EmbeddingBag(100, 16)
    assert from_module(nn.Linear(16, 4), torch.ones(8, 16)).forward_flops == 2 * 16 * 4

    class Bags(nn.Module):
        def __init__(self) -> None:
            super().__init__()
            self.words, self.top = words, nn.Linear(16, 1)

        def forward(self, batch: dict[str, Tensor]) -> Tensor:
            return (self.top(self.words(batch["ids"], batch["offsets"])) - batch["target"]).mean()

    batch = {"ids": torch.zeros(40, dtype=torch.int64), "offsets": torch.arange(0, 40, 10), "target": torch.ones(4, 1)}
    assert from_module(Bags(), batch).forward_flops == 2 * 16


def test_a_convolution() -> None:
    model = nn.Sequential(nn.Conv2d(3, 8, 3, padding=1), nn.ReLU(), nn.Flatten(), nn.Linear(8 * 16 * 16, 10))
    found = from_module(model, torch.zeros(4, 3, 16, 16))
    by_name = {layer.name: layer for layer in found.layers}
    assert by_name["0"].flops == 2 * 16 * 16 * 8 * 3 * 9
    assert by_name["3"].flops == 2 * 8 * 16 * 16 * 10
    assert by_name["0"].kept_bytes == 3 * 16 * 16 * 4  # its input


def test_nothing_large_is_allocated() -> None:
    with torch.device("meta"):
        model = nn.Sequential(*(nn.Linear(100_000, 100_000) for _ in range(4)))
    found = from_module(model, torch.empty(1, 100_000, device="meta"))
    assert found.parameters == 4 * (10**10 + 10**5)


class Looks(nn.Module):
    def __init__(self) -> None:
        super().__init__()
        self.line = nn.Linear(2, 2)

    def forward(self, x: Tensor) -> Tensor:
        return self.line(x) if x.sum() > 0 else x


def test_a_module_that_looks_at_values_is_refused() -> None:
    with pytest.raises(JobError, match="forward pass of Looks cannot be traced"):
        from_module(Looks(), torch.ones(1, 2))


@pytest.mark.parametrize(
    ("table", "says"),
    [
        ({"model_type": "resnet"}, "model_type 'resnet' is not known"),
        ({"model_type": "t5"}, "model_type 't5' is not known"),
        ({"model_type": "llava", "text_config": LLAMA, "vision_config": {}}, "model_type 'llava' is not known"),
        (LLAMA | {"architectures": ["LlamaForSequenceClassification"]}, "LlamaForSequenceClassification"),
        (LLAMA | {"vocab_size": 10, "attention_bias": "no"}, "attention_bias = 'no'"),
        ({"model_type": "mistral", "hidden_size": 64, "num_attention_heads": 4}, "has no num_key_value_heads"),
        (
            {"model_type": "opt", "word_embed_proj_dim": 512, "do_layer_norm_before": False},
            "do_layer_norm_before = False",
        ),
        (PUBLISHED["qwen3-30b-a3b"][0] | {"mlp_only_layers": [0]}, "mlp_only_layers = [0]"),
        ({"model_type": "llama"}, "has no hidden_size"),
        (LLAMA | {"vocab_size": "many"}, "vocab_size = 'many'"),
        (LLAMA | {"vocab_size": 10, "num_key_value_heads": 5}, "5 key-value heads for 32"),
        ([], "is not a JSON object"),
    ],
)
def test_a_config_that_cannot_be_read_is_refused_by_name(table: Any, says: str, tmp_path: Path) -> None:
    with pytest.raises(JobError) as caught:
        describe(config(tmp_path, table))
    assert says in str(caught.value)


@pytest.mark.parametrize("model", ["nothing.json", "1,2,3", "12,100,7,64,1000", "model", "0,64,4,64,9"])
def test_invalid_model_arguments_are_rejected(model: str) -> None:
    with pytest.raises(JobError):
        describe(model)


def test_the_command_prints_and_gives_json(tmp_path: Path, capsys: pytest.CaptureFixture[str]) -> None:
    path = config(tmp_path, PUBLISHED["llama-3-8b"][0])
    assert cli.run(["describe", path, "--sequence", "4096", "--batch", "2"]) == 0
    text = capsys.readouterr().out
    assert "8,030,261,248" in text
    assert "128.5 GB" in text  # 16 bytes a parameter
    assert cli.run(["describe", path, "--sequence", "4096", "--json"]) == 0
    table = json.loads(capsys.readouterr().out)
    assert table["parameters"] == 8_030_261_248
    assert table["step_flops"] == pytest.approx(3 * table["forward_flops"])


SCRIPT = """
import torch
from torch import nn

def build():
    model = nn.Sequential(nn.Linear(1000, 1000), nn.ReLU(), nn.Linear(1000, 10))
    return model, (torch.randn(4, 1000), torch.zeros(4, dtype=torch.long)), nn.functional.cross_entropy
"""


def test_a_script_is_described(tmp_path: Path, capsys: pytest.CaptureFixture[str]) -> None:
    (tmp_path / "net.py").write_text(SCRIPT)
    assert cli.run(["describe", f"{tmp_path / 'net.py'}:build", "--json"]) == 0
    table = json.loads(capsys.readouterr().out)
    assert table["parameters"] == 1000 * 1000 + 1000 + 1000 * 10 + 10
    assert table["forward_flops"] == 2 * (1000 * 1000 + 1000 * 10)


class Halves(nn.Module):
    def __init__(self, parts: nn.Sequential) -> None:
        super().__init__()
        self.parts = parts

    def forward(self, x: Tensor) -> Tensor:
        return self.parts[1](self.parts[0](x).float())


def test_activations_are_as_wide_as_the_weights(capsys: pytest.CaptureFixture[str]) -> None:
    """By each precision; what is kept of a layer, and of all."""
    kept = {}
    for precision in ("bf16", "mixed16", "fp32"):
        assert cli.run(["describe", "12,768,12,1024,50257", "--precision", precision, "--json"]) == 0
        table = json.loads(capsys.readouterr().out)
        kept[precision] = table["activation_bytes"]
        assert kept[precision] == pytest.approx(sum(x["kept_bytes"] * x["repeated"] for x in table["layers"]))
    assert kept["fp32"] == 2 * kept["bf16"] == 2 * kept["mixed16"]
    mixed = nn.Sequential(nn.Linear(64, 64, dtype=torch.bfloat16), nn.LayerNorm(64))  # whose norm is in 32 bits
    assert from_module(mixed[0], torch.ones(1, 64, dtype=torch.bfloat16)).width == 2
    assert from_module(Halves(mixed), torch.ones(1, 64, dtype=torch.bfloat16)).width == 2


def test_frozen_parameters_have_no_states(tmp_path: Path, capsys: pytest.CaptureFixture[str]) -> None:
    frozen = SCRIPT.replace("    return", "    model[0].requires_grad_(False)\n    return")
    (tmp_path / "net.py").write_text(frozen)
    assert cli.run(["describe", f"{tmp_path / 'net.py'}:build", "--json"]) == 0
    assert json.loads(capsys.readouterr().out)["state_bytes"] == 2 * 1000 * 1001 + 16 * 1001 * 10


def test_a_config_needs_no_torch(tmp_path: Path) -> None:
    path = config(tmp_path, PUBLISHED["gpt2"][0])
    code = (
        "import sys\nfrom paceline import cli\n"
        f"assert cli.run(['describe', {path!r}]) == 0\nassert 'torch' not in sys.modules\n"
    )
    done = subprocess.run([sys.executable, "-c", code], capture_output=True, text=True, timeout=60, check=False)
    assert done.returncode == 0, done.stderr
    assert Count("7B") == 7e9


def test_a_model_on_a_device(capsys: pytest.CaptureFixture[str]) -> None:
    assert cli.run(["describe", "32,4096,32,2048,32000", "--on", "a100"]) == 0
    assert "does not fit" in capsys.readouterr().out
    assert cli.run(["describe", "12,768,12,1024,50257", "--on", "v100", "--batch", "8", "--json"]) == 0
    table = json.loads(capsys.readouterr().out)
    assert table["products_s"] == pytest.approx(table["step_flops"] / (0.8 * 125e12))
    assert table["needed_bytes"] == pytest.approx((table["state_bytes"] + table["activation_bytes"]) / 0.9)
    assert cli.run(["describe", "12,768,12,1024,50257", "--on", "links"]) == 2
    assert "no device" in capsys.readouterr().err


def test_hardware_is_listed_and_shown(capsys: pytest.CaptureFixture[str]) -> None:
    assert cli.run(["hardware"]) == 0
    assert "271.2 TFLOP/s" in capsys.readouterr().out
    assert cli.run(["hardware", "l4"]) == 0
    assert "NVIDIA L4 data sheet" in capsys.readouterr().out
    assert cli.run(["hardware", "--json"]) == 0
    assert json.loads(capsys.readouterr().out)["h100"]["devices"][0]["power_w"] == 700
