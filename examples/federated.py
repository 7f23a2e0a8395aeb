"""Five sites with different mixes of handwritten digits train alone, as a federation, and on their pooled data.

    python -m examples.federated

The images ship with scikit-learn. All models are tested on the same held-out images, which come from all sites.
"""

import tempfile

import torch
from sklearn.datasets import load_digits
from torch import Tensor, nn
from torch.utils.data import DataLoader, TensorDataset

from paceline.federated import FederatedWorker, partitions, simulate

digits = load_digits()
images, labels = torch.tensor(digits.data / 16, dtype=torch.float32), torch.tensor(digits.target)


def accuracy(model: nn.Module, rows: list[int], device: torch.device) -> Tensor:
    return (model(images[rows].to(device)).argmax(1).cpu() == labels[rows]).float().mean()


def split(sites: int) -> list[tuple[list[int], list[int]]]:
    """Return each site's training rows and test rows."""
    skewed = partitions.dirichlet(labels, sites, alpha=0.3, min_size=4)
    return [(rows[len(rows) // 4 :], rows[: len(rows) // 4]) for rows in skewed]


def train(worker: FederatedWorker) -> None:
    """Run one round at one site. From the command line, where no data is given, the site picks its own rows."""
    train_rows, test_rows = worker.data or split(worker.world)[worker.index]
    model = nn.Sequential(nn.Linear(64, 64), nn.ReLU(), nn.Linear(64, 10)).to(worker.device)
    optimizer = torch.optim.SGD(model.parameters(), lr=0.3)
    loader = DataLoader(TensorDataset(images[train_rows], labels[train_rows]), batch_size=16, shuffle=True)
    model, optimizer, loader = worker.prepare(model, optimizer, loader)
    if worker.evaluating:
        with worker.evaluate():
            worker.report(accuracy=accuracy(model, test_rows, worker.device), weight=len(test_rows))
        return
    for _ in worker.epochs():
        for x, y in loader:
            optimizer.zero_grad()
            loss = nn.functional.cross_entropy(model(x.to(worker.device)), y.to(worker.device))
            loss.backward()
            optimizer.step()
            worker.report(loss=loss, weight=len(y))


def main(rounds: int = 30) -> dict[str, float]:
    """Print and return the accuracy of each way to train. All make the same number of passes over their data."""
    sites = {f"site-{letter}": rows for letter, rows in zip("abcde", split(5), strict=True)}
    run = simulate(train, sites, rounds=rounds)
    print(f"\n{run}\n  {'plots':<14} {run.plot()}\n")

    all_train, all_test = ([row for rows in sites.values() for row in rows[side]] for side in (0, 1))

    def alone(rows: list[int]) -> float:
        with tempfile.TemporaryDirectory() as runs:
            single = simulate(train, [(rows, all_test)], rounds=1, local_epochs=rounds, runs=runs, progress=False)
            return single.metrics["accuracy"]

    results = {f"{name} alone": (rows, alone(rows)) for name, (rows, _) in sites.items()}
    results |= {"federated": (all_train, run.metrics["accuracy"]), "pooled": (all_train, alone(all_train))}
    print(f"{'training':<14}{'images':>7}{'accuracy':>10}")
    for name, (rows, score) in results.items():
        print(f"{name:<14}{len(rows):>7}{score:>10.1%}")
    return {name: score for name, (_, score) in results.items()}


if __name__ == "__main__":
    main()
