"""The model and the training loop that all generated programs share, and the interface of a feature."""

import random
import types

import torch
from torch import nn

STEPS, BLOCKS, WIDTH, CLASSES = 6, 3, 6, 3

STEP, POISON = 0, 1
"""The channels that no layer changes. They let a layer's behaviour depend on its input alone."""

WRITABLE = torch.tensor([0.0, 0.0] + [1.0] * (WIDTH - 2), dtype=torch.float64)

GLOBALS = types.SimpleNamespace(step=0, penalties=[])
"""What a script would keep in its module's variables."""


class Block(nn.Module):
    def __init__(self):
        super().__init__()
        self.linear = nn.Linear(WIDTH, WIDTH)
        self.extras = nn.ModuleDict()

    def forward(self, hidden):
        values = self.linear(hidden).tanh()
        for extra in self.extras.values():
            values = extra(values, hidden)
        return hidden + WRITABLE * values


class Model(nn.Module):
    """Takes a tensor of rows, tokens and channels, and returns the logits of each row."""

    def __init__(self):
        super().__init__()
        self.embed = nn.Linear(WIDTH, WIDTH)
        self.blocks = nn.ModuleList(Block() for _ in range(BLOCKS))
        self.extras = nn.ModuleDict()
        self.head = nn.Linear(WIDTH, CLASSES)

    def forward(self, inputs):
        hidden = inputs + WRITABLE * self.embed(inputs)
        for block in self.blocks:
            hidden = block(hidden)
        values = hidden
        for extra in self.extras.values():
            values = extra(values, hidden)
        return self.head(values.mean(1))


class Feature:
    """One thing that a script does. Its random choices do not depend on the program's other features.

    Attributes:
        start: The step from which it acts, unless it is part of the model's structure.
        place: The number of the block in which it acts. `BLOCKS` stands for the model's own code after the blocks.
        caught: The exceptions that the loop catches because of this feature.
    """

    caught = ()

    def __init__(self, seed):
        self.name = type(self).__name__
        self.random = random.Random(f"{seed} {self.name}")
        self.start = self.random.choice([0, 0, 0, 1, 3, 4])
        self.place = self.random.randrange(BLOCKS + 1)

    def __str__(self):
        where = f"block {self.place}" if self.place < BLOCKS else "the model"
        return f"{self.name} (from step {self.start}, in {where})"

    def module(self, run):
        """Return the module at `place`."""
        return [*run.model.blocks, run.model][self.place]

    def linear(self, run):
        """Return the linear layer at `place`."""
        return [*(block.linear for block in run.model.blocks), run.model.head][self.place]

    def build(self, run):
        """Change the model before the optimizer is created."""

    def begin(self, run):
        """Act once, at the beginning of step `start`. The methods below are called from then on."""

    def shapes(self, run, shapes):
        """Return the rows and tokens of each pass of this step."""
        return shapes

    def inputs(self, run, inputs):
        """Return the inputs of this pass."""
        return inputs

    def loss(self, run, loss):
        """Return the loss of this pass."""
        return loss

    def after_pass(self, run):
        """Act after a backward pass."""

    def before_step(self, run):
        """Act on the complete gradients."""

    def after_step(self, run):
        """Act after the optimizer's step."""


class PassFeature(Feature):
    """Replaces the forward and backward pass. Of several such features, the one that has started last applies."""

    def run_pass(self, run):
        raise NotImplementedError


class Run:
    """One execution of a program.

    Attributes:
        index: The number of the pass within its step.
        logits: Those of the latest call of `forward`.
        seen: The values that the loop has seen, such as its losses.
    """

    def __init__(self, seed, features):
        self.features, self.active, self.seen = features, [], []
        self.step = self.index = 0
        self.inputs = self.labels = self.logits = self.model = self.optimizer = None
        self.data = torch.Generator().manual_seed(seed)
        self._seed = seed
        self._passes = random.Random(seed).choice([1, 2, 2, 3])

    def train(self, prepare):
        """Return the final weights and buffers, and the values that the loop has seen, by name."""
        torch.manual_seed(self._seed)
        self.model = Model()
        for feature in self.features:
            feature.build(self)
        self.model.double()
        optimizer = torch.optim.SGD(self.model.parameters(), lr=0.1, momentum=0.5)
        self.model, self.optimizer = prepare(self.model, optimizer)
        for self.step in range(STEPS):
            self._run_step()
        seen = {f"{name} ({number})": torch.as_tensor(value) for number, (name, value) in enumerate(self.seen)}
        return {name: value.tolist() for name, value in (seen | self.model.state_dict()).items()}

    def see(self, name, value):
        """Record a value without reading it, which would wait for the machine that computes it."""
        self.seen.append((f"{name} in step {self.step}", value.detach() if torch.is_tensor(value) else value))

    def batch(self, rows, tokens):
        inputs = torch.randn(rows, tokens, WIDTH, generator=self.data, dtype=torch.float64) * WRITABLE
        inputs[..., STEP] = self.step / STEPS
        return inputs, torch.randint(CLASSES, (rows,), generator=self.data)

    def forward(self, inputs=None):
        """Call the model, and return the loss with the terms of all features."""
        GLOBALS.penalties.clear()
        self.logits = self.model(self.inputs if inputs is None else inputs)
        loss = nn.functional.cross_entropy(self.logits, self.labels)
        for feature in self.active:
            loss = feature.loss(self, loss)
        self.see("the loss", loss)
        return loss

    def _run_step(self):
        GLOBALS.step = self.step
        for feature in self.features:
            if feature.start == self.step:
                self.active.append(feature)
                feature.begin(self)
        shapes = [(8, 2)] * self._passes
        for feature in self.active:
            shapes = feature.shapes(self, shapes)
        for self.index, shape in enumerate(shapes):
            self._run_pass(shape)
        for feature in self.active:
            feature.before_step(self)
        self.optimizer.step()
        self.optimizer.zero_grad()
        for feature in self.active:
            feature.after_step(self)

    def _run_pass(self, shape):
        self.inputs, self.labels = self.batch(*shape)
        for feature in self.active:
            self.inputs = feature.inputs(self, self.inputs)
        replacements = [feature for feature in self.active if isinstance(feature, PassFeature)]
        try:
            if replacements:
                replacements[-1].run_pass(self)
            else:
                self.forward().backward()
        except tuple(kind for feature in self.active for kind in feature.caught) as error:
            self.see("a caught error", self.index)
            if isinstance(error, FloatingPointError):  # Autograd does not say which gradients it has already added.
                self.optimizer.zero_grad()
            return
        for feature in self.active:
            feature.after_pass(self)
