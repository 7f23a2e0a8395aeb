"""Shrink a trained model for a small device: distil, prune and quantize it on two workers, and run it in ONNX Runtime.

    python -m examples.deploy [--seed 0] [--out runs/deploy] [--labels-only]

The task is to read distorted, noisy digits of 16 x 16 pixels. docs/guides/deploy.md explains each step.
"""

import argparse
import copy
import dataclasses
import logging
import statistics
import tempfile
import timeit
import warnings
from collections import OrderedDict
from collections.abc import Callable
from pathlib import Path

import matplotlib
import numpy as np
import torch
from PIL import Image, ImageDraw, ImageFont
from torch import Tensor, nn
from torch.nn import functional as F
from torch.nn.utils import prune
from torch.utils.data import DataLoader, TensorDataset

import paceline

try:
    import onnx
    import onnxruntime
    import onnxscript  # noqa: F401 (torch.onnx.export needs it, but only after the training)
    from torchao.quantization import pt2e
    from torchao.quantization.pt2e.quantize_pt2e import convert_pt2e, prepare_qat_pt2e
    from torchao.quantization.pt2e.quantizer import x86_inductor_quantizer as x86
except ModuleNotFoundError as error:
    raise SystemExit(f"This example needs {error.name}. In paceline's clone, run: pip install '.[deploy]'") from None

FONTS = ("DejaVuSans", "DejaVuSerif", "DejaVuSansMono-Bold", "STIXGeneralItalic")  # Matplotlib ships these.
TRAINING, HELD_OUT = 20_000, 10_000
ANY_BATCH = ({0: torch.export.Dim("batch")},)
MODELS = {
    "teacher": "teacher",
    "student": "student",
    "pruned": "pruned student",
    "calibrated": "int8, only calibrated",
    "deployed": "int8, trained",
}


def digits(count: int, seed: int) -> tuple[Tensor, Tensor]:
    """Return images and their labels. Each image has its own font, distortion and noise."""
    glyphs = []
    for name in FONTS:
        font = ImageFont.truetype(Path(matplotlib.get_data_path(), "fonts", "ttf", f"{name}.ttf"), 15)
        for digit in "0123456789":
            ImageDraw.Draw(image := Image.new("L", (16, 16))).text((8, 8), digit, 255, font, "mm")
            glyphs.append(torch.tensor(np.array(image))[None] / 255)
    generator = torch.Generator().manual_seed(seed)
    chosen = torch.randint(len(glyphs), (count,), generator=generator)
    affine = torch.eye(2, 3) + 0.5 * (torch.rand(count, 2, 3, generator=generator) - 0.5)
    grid = F.affine_grid(affine, [count, 1, 16, 16], align_corners=False)
    images = F.grid_sample(torch.stack(glyphs)[chosen], grid, align_corners=False)
    return images + 0.2 * torch.randn(images.shape, generator=generator), chosen % 10


def network(channels: int, hidden: int) -> nn.Sequential:
    features = nn.Sequential(
        *(nn.Conv2d(1, channels, 3, padding=1), nn.ReLU(), nn.MaxPool2d(2)),
        *(nn.Conv2d(channels, 2 * channels, 3, padding=1), nn.ReLU(), nn.MaxPool2d(2)),
        nn.Flatten(),
    )
    layers = {"hidden": nn.Linear(32 * channels, hidden), "relu": nn.ReLU(), "head": nn.Linear(hidden, 10)}
    return nn.Sequential(OrderedDict(features=features, **layers))


def fit(
    worker: paceline.Worker,
    model: nn.Module,
    data: TensorDataset,
    epochs: int,
    lr: float,
    before_epoch: Callable[[int], None] = lambda epoch: None,
) -> None:
    """Train one phase on all workers. The data's targets are labels, or a teacher's probabilities."""
    optimizer = torch.optim.AdamW(model.parameters(), lr)
    model, optimizer, loader = worker.prepare(model, optimizer, DataLoader(data, batch_size=50, shuffle=True))
    scheduler = torch.optim.lr_scheduler.OneCycleLR(optimizer, lr, total_steps=epochs * len(loader))
    for epoch in range(epochs):
        before_epoch(epoch)
        for images, targets in loader:
            loss = F.cross_entropy(model(images), targets)
            loss.backward()
            optimizer.step()
            optimizer.zero_grad()
            scheduler.step()
            worker.log(loss=loss)


def prune_hidden_units(worker: paceline.Worker, student: nn.Sequential, data: TensorDataset) -> nn.Sequential:
    """Return a copy of the student with half of its hidden units, which are masked in two rounds of training."""
    masked = copy.deepcopy(student)
    head, quarter = masked.head, masked.head.in_features // 4
    prune.identity(head, "weight")  # The mask must exist before `prepare`.

    def mask_more(epoch: int) -> None:
        if epoch < 2:
            prune.ln_structured(head, "weight", quarter, n=2, dim=1, importance_scores=head.weight_orig.detach())

    fit(worker, masked, data, epochs=3, lr=0.003, before_epoch=mask_more)

    # Zeros take as much space as other numbers, so leave out the units that the head no longer reads.
    kept = head.weight_mask[0].bool()
    weights = masked.state_dict()
    del weights["head.weight_mask"]
    weights["head.weight"] = weights.pop("head.weight_orig")[:, kept]
    weights |= {name: weights[name][kept] for name in ("hidden.weight", "hidden.bias")}
    smaller = network(student.features[0].out_channels, int(kept.sum()))
    smaller.load_state_dict(weights)
    return smaller


def with_fake_quantization(model: nn.Module, images: Tensor) -> nn.Module:
    """Return a copy that rounds its weights and activations as int8 will, with ranges measured on `images`."""
    config = x86.get_default_x86_inductor_quantization_config(is_qat=True)
    # With all eight bits in the weights, the integer kernels of x86 processors without VNNI can overflow.
    config = dataclasses.replace(config, weight=dataclasses.replace(config.weight, quant_min=-64, quant_max=63))
    graph = torch.export.export(copy.deepcopy(model), (images,), dynamic_shapes=ANY_BATCH).module()
    graph = prepare_qat_pt2e(graph, x86.X86InductorQuantizer().set_global(config))
    with torch.no_grad():
        graph(images)
    return graph.apply(pt2e.disable_observer)  # Otherwise each worker would measure ranges on its own batches.


def train(worker: paceline.Worker) -> None:
    warnings.filterwarnings(
        "ignore", ".*LeafSpec|Exporting a model while it is in training mode"
    )  # No layer has modes.
    logging.getLogger("torch.onnx._internal.exporter._registration").setLevel(logging.ERROR)  # It misses torchvision.
    images, labels = digits(TRAINING, seed=1)
    data = TensorDataset(images, labels)
    teacher, student = network(32, 128), network(16, 128)
    fit(worker, teacher, data, epochs=4, lr=0.005)

    if not worker.args["labels_only"]:
        with torch.no_grad():
            probabilities = torch.cat([teacher(batch).softmax(1) for batch in images.split(500)])
        data = TensorDataset(images, probabilities)
    fit(worker, student, data, epochs=4, lr=0.01)

    pruned = prune_hidden_units(worker, student, data)

    quantized = with_fake_quantization(pruned, images[:1000])
    calibrated = copy.deepcopy(quantized)
    fit(worker, quantized, data, epochs=1, lr=0.0003)

    if worker.rank == 0:
        models = teacher, student, pruned, convert_pt2e(calibrated), convert_pt2e(copy.deepcopy(quantized))
        for name, model in zip(MODELS, models, strict=True):
            export(model, images[:2], Path(worker.args["out"], f"{name}.onnx"))


def export(model: nn.Module, images: Tensor, path: Path) -> None:
    """Write one ONNX file, without the exporter's notes on where each node came from."""
    program = torch.onnx.export(model, (images,), input_names=["images"], dynamic_shapes=ANY_BATCH, verbose=False)
    for node in program.model.graph:
        node.metadata_props.clear()
    program.save(path, external_data=False)


@dataclasses.dataclass
class Measurement:
    """One ONNX file in ONNX Runtime. `kernels` are the operators that run after the runtime's optimizations."""

    size_bytes: int
    accuracy: float
    latency_s: float
    kernels: list[str]


def measure(path: Path, images: Tensor, labels: Tensor) -> Measurement:
    """Measure the accuracy on these images, and the median time for a single image on one thread."""
    options = onnxruntime.SessionOptions()
    options.intra_op_num_threads, options.log_severity_level = 1, 3
    with tempfile.TemporaryDirectory() as folder:
        options.optimized_model_filepath = f"{folder}/optimized.onnx"
        session = onnxruntime.InferenceSession(path, options, providers=["CPUExecutionProvider"])
        kernels = [node.op_type for node in onnx.load(options.optimized_model_filepath).graph.node]
    logits = np.concatenate([session.run(None, {"images": batch.numpy()})[0] for batch in images.split(500)])
    single = {"images": images[:1].numpy()}
    latency_s = statistics.median(timeit.repeat(lambda: session.run(None, single), number=1, repeat=2000))
    return Measurement(path.stat().st_size, float((logits.argmax(1) == labels.numpy()).mean()), latency_s, kernels)


def main(argv: list[str] | None = None) -> dict[str, Measurement]:
    parser = argparse.ArgumentParser(description=__doc__.splitlines()[0])
    parser.add_argument("--seed", type=int, default=0, help="chooses the initial weights and the order of the data")
    parser.add_argument("--out", type=Path, default=Path("runs/deploy"), help="the folder for the ONNX files")
    parser.add_argument("--labels-only", action="store_true", help="train the student without the teacher")
    args = parser.parse_args(argv)
    args.out.mkdir(parents=True, exist_ok=True)
    settings = {"out": str(args.out), "labels_only": args.labels_only}
    paceline.launch(train, workers=2, seed=args.seed, runs=args.out, args=settings, on_mismatch="stop")

    held_out = digits(HELD_OUT, seed=2)
    results = {name: measure(args.out / f"{name}.onnx", *held_out) for name in MODELS}
    print(f"\n{'model':<22}{'size':>10}{'accuracy':>10}{'latency':>10}")
    for name, each in results.items():
        print(f"{MODELS[name]:<22}{each.size_bytes / 1e3:7.0f} kB{each.accuracy:10.2%}{each.latency_s * 1e6:7.0f} µs")
    teacher, deployed = results["teacher"], results["deployed"]
    points = 100 * (deployed.accuracy - teacher.accuracy)
    print(
        f"\n{args.out / 'deployed.onnx'} has {deployed.size_bytes / teacher.size_bytes:.1%} of the teacher's size. Its "
        f"accuracy on {HELD_OUT:,} held-out images differs by {points:+.2f} points."
        f"\nIt runs as: {', '.join(deployed.kernels)}"
    )
    return results


if __name__ == "__main__":
    main()
