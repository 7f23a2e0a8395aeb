"""Run one cell, and compare it with one plain process."""

import json

import torch

from tests.matrix.loops import OneProcess

TOLERANCE = 1e-4


def observations(folder):
    """Yield the process, the name and the numbers of everything that the script has observed."""
    for path in sorted(folder.glob("observed-*")):
        for line in path.read_text().splitlines():
            yield path.name.removeprefix("observed-"), *json.loads(line)


def one_process(setting, idioms, folder):
    """Return the final weights and the observations of the script without paceline."""
    folder.mkdir()
    worker = OneProcess(setting.arguments(idioms, folder))
    if worker.device.type == "fake" and setting.loop != "plain":  # By itself, no library finds the test device.
        worker.device = torch.device("cpu")
    setting.train(worker)
    return worker.model.state_dict(), {name: numbers for _, name, numbers in observations(folder)}


def distance(got, wanted):
    got, wanted = (_to_host(each) for each in (got, wanted))
    if got.shape != wanted.shape:
        return float("inf")
    return ((got - wanted).abs() / (1 + wanted.abs())).nan_to_num(float("inf")).max().item() if got.numel() else 0.0


def _to_host(values):
    return values.cpu().double() if isinstance(values, torch.Tensor) else torch.tensor(values, dtype=torch.float64)


def differences(setting, idioms, folder, expected, **job):
    """Run the script under a setting, and describe each way in which it differs from `expected`."""
    folder.mkdir()
    weights = setting.start(setting.train, folder, setting.arguments(idioms, folder), **setting.job, **job)
    weights = {name.removeprefix("model."): value for name, value in weights.items()}
    expected_weights, expected_observations = expected
    seen = list(observations(folder))
    found = {
        f"{name} in process {process}": distance(numbers, expected_observations.get(name, []))
        for process, name, numbers in seen
    }
    found |= {f"{name} (never observed)": 1.0 for name in expected_observations.keys() - {each[1] for each in seen}}
    found |= {f"the run's {name}": distance(weights.get(name, []), value) for name, value in expected_weights.items()}
    return [f"{what} is off by {by:.2g}" for what, by in found.items() if by > TOLERANCE]
