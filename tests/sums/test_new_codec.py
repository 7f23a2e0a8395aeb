"""A codec that is one new file in `paceline/codecs/` compresses the gradient sum of every mode."""

from pathlib import Path

import pytest
import torch

import paceline
from paceline.codecs.quantization import Quantized, pack_bits
from tests.support.terminals import execute

CODEC = '''
from dataclasses import dataclass
from typing import ClassVar

import torch

from paceline.codecs.core import Codec, register


@register
@dataclass(frozen=True)
class Halves(Codec):
    """Round to multiples of 0.5."""

    kind: ClassVar[str] = "halves"

    def nbytes(self, form):
        return form.numel

    def encode(self, values, error, left, form, own):
        wanted = values if error is None else values + error
        steps = (2 * wanted).round().clamp(-127, 127)
        left.copy_(wanted - steps / 2)
        return [steps.to(torch.int8)], None

    def decode(self, payload, form):
        return payload.view(torch.int8).float() / 2
'''

STEPS = 4

MODEL = f"""
import torch

model = torch.nn.Linear(64, 64, bias=False)
torch.nn.init.zeros_(model.weight)
optimizer = torch.optim.SGD(model.parameters(), lr=1.0)
batches = [torch.linspace(1, 3, 64).expand(2, 64)] * {STEPS}
"""

LOOP = """
for batch in batches:
    (-model(batch).sum(1).mean()).backward()
    optimizer.step()
    optimizer.zero_grad()
"""

WORKER = f"""{MODEL}
import paceline

worker = paceline.join()
model, optimizer, batches = worker.prepare(model, optimizer, batches, shard=False)
{LOOP}
"""

DDP = f"""{MODEL}
torch.distributed.init_process_group("gloo")
model = torch.nn.parallel.DistributedDataParallel(model)
{LOOP}
if torch.distributed.get_rank() == 0:
    torch.save(model.module.state_dict(), "weights.pt")
"""


def package_with_codec(folder: Path) -> Path:
    """Return a folder for `PYTHONPATH` whose paceline links to the real one, and has the new file too."""
    source = Path(paceline.__file__).parent
    codecs = folder / "paceline" / "codecs"
    codecs.mkdir(parents=True)
    for path in *source.iterdir(), *(source / "codecs").iterdir():
        if path.name not in ("codecs", "__pycache__"):
            (codecs.parent / path.relative_to(source)).symlink_to(path)
    (codecs / "halves.py").write_text(CODEC)
    return folder


@pytest.mark.parametrize("mode", ["--machines 2 --shares 1,1", "--workers 2 --via allreduce", "--ddp --workers 2"])
def test_a_new_codec_is_one_file(tmp_path: Path, mode: str) -> None:
    is_ddp = "--ddp" in mode
    project = tmp_path / "project"
    project.mkdir()
    (project / "train.py").write_text(DDP if is_ddp else WORKER)
    command = f"paceline run {mode} --codec halves --name run -- python train.py"
    execute(project, command, PYTHONPATH=str(package_with_codec(tmp_path / "packages")))

    weights = torch.load(project / "weights.pt") if is_ddp else paceline.Run(project / "runs/run").weights()
    found = weights["weight"]
    assert torch.equal(found, (4 * found).round() / 4), "the codec has rounded every term"
    # With error feedback, all steps together have the rounding error of one.
    assert 0 < (found - STEPS * torch.linspace(1, 3, 64)).abs().max() < 0.51


def test_a_width_that_the_kernels_lack_is_refused():
    with pytest.raises(TypeError, match="no format for 3 bits"):
        type("Int3", (Quantized,), {"bits": 3})
    with pytest.raises(ValueError, match="3 bits do not fill a byte"):
        pack_bits(torch.zeros(8, dtype=torch.uint8), 3)
