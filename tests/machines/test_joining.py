"""The machines of a worker are compared when they join."""

import paceline
from tests.machines.pool import Pool
from tests.support.deployment import wait_for

SCRIPT = """
import pathlib, torch

def train(worker):
    words = pathlib.Path("words").read_text().split()
    number = {word: index for index, word in enumerate(set(words))}
    model = torch.nn.Sequential(*(torch.nn.Linear(1, 1) for _ in range(2)))
    loader = torch.utils.data.DataLoader(torch.tensor([[float(number[word])] for word in words]), 4)
    model, optimizer, loader = worker.prepare(model, torch.optim.SGD(model.parameters(), 0.001), loader)
    for batch in loader:
        model(batch).square().mean().backward()
        optimizer.step()
        optimizer.zero_grad()
"""


def test_a_machine_with_other_data_or_code_is_refused_alone(tmp_path, monkeypatch):
    """The others share a hash seed without being given one."""
    monkeypatch.delenv("PYTHONHASHSEED", raising=False)
    monkeypatch.setenv("PYTHONPATH", paceline.__path__[0] + "/..")
    for disk, words, edit in [
        ("a", "abcdefgh", ""),
        ("wrong", "hgfedcba", ""),
        ("edited", "abcdefgh", "EDITED = 1"),
        ("b", "abcdefgh", ""),
    ]:
        (tmp_path / disk).mkdir()
        (tmp_path / disk / "words").write_text(" ".join(words))
        (tmp_path / disk / "script.py").write_text(SCRIPT + edit)
    with Pool(tmp_path) as pool:
        served = pool.serve()
        first = pool.join("a", "script.py:train", is_far=False)
        events = pool.folder / "events" / "server-0.jsonl"
        wait_for(lambda: events.exists() and "1 of 2 machines" in events.read_text())
        assert pool.join("wrong", "script.py:train", is_far=False).wait(200) == 2
        assert "machine 1's training data differs from machine 0's" in pool.output("wrong")
        # Until the first machine is back, a newcomer would be machine 0, and its code would be the run's.
        wait_for(lambda: "1 of 2 machines" in pool.output("a").partition("restarting the script")[2])
        assert pool.join("edited", "script.py:train", is_far=False).wait(200) == 2
        assert "machine 1's code differs from machine 0's: script.py" in pool.output("edited")
        second = pool.join("b", "script.py:train", is_far=False)
        assert (first.wait(200), second.wait(200)) == (0, 0)
        assert served.wait().metrics["updates"] == 2
