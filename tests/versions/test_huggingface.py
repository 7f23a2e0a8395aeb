"""Under the oldest Hugging Face libraries, two workers and two machines save the weights of one process."""

import importlib
import os

import pytest
import torch
from safetensors.torch import load_file

import paceline
from paceline.errors import Suspended, VersionError
from paceline.federated import adapter
from paceline.utils import libraries

# With steps this short, the machines would choose to leave one of them idle.
JOBS = {"workers": {"workers": 2}, "machines": {"machines": 2, "pipeline": 2}}


@pytest.fixture(scope="module", params=[pytest.param(name, marks=pytest.mark.xdist_group(name)) for name in JOBS])
def job(request):
    """The tests of a job follow each other in one process, so that they share the imports of its fork server."""
    return request.param


class Comparison:
    """Runs a script in this process, and then with paceline."""

    def __init__(self, folder, kind):
        from accelerate.state import AcceleratorState, GradientState

        self.script, self._folder, self._kind = importlib.import_module("huggingface"), folder, kind
        environment = dict(os.environ)
        self.script.run(None, folder / "one", kind)
        AcceleratorState._reset_state(reset_partial_state=True)
        GradientState._reset_state()
        os.environ.clear()  # A changed environment would restart the fork server.
        os.environ.update(environment, LAUNCHER=str(os.getpid()))

    def launch(self, name, settings, **options):
        args = {"out": str(self._folder / name), "kind": self._kind, **options}
        runs = str(self._folder / "runs")
        paceline.launch(self.script.train, runs=runs, name=name, args=args, threads=1, lease_s=1000, **settings)

    def assert_equal(self, name):
        found, expected = (
            (load_file(next(folder.glob("*.safetensors"))), torch.load(folder / "evaluations.pt"))
            for folder in (self._folder / name, self._folder / "one")
        )
        torch.testing.assert_close(found, expected, rtol=0, atol=1e-5)


@pytest.mark.oldest
def test_the_oldest_versions_are_installed():
    for library in (libraries.TRANSFORMERS, libraries.ACCELERATE, libraries.PEFT, libraries.TRL):
        assert library.release == library.oldest


@pytest.mark.parametrize("kind", ["sft", "dpo", "stream", "accelerate"])
def test_an_adapter(kind, job, tmp_path):
    comparison = Comparison(tmp_path, kind)
    comparison.launch("two", JOBS[job])
    comparison.assert_equal("two")


def test_a_trainer_resumes_from_the_runs_checkpoint_and_from_its_own(job, tmp_path):
    comparison = Comparison(tmp_path, "trainer")
    with pytest.raises(Suspended):
        comparison.launch("stopped", JOBS[job] | {"save_every": 1000})
    paceline.launch(comparison.script.train, resume=tmp_path / "runs" / "stopped")
    comparison.assert_equal("stopped")
    comparison.launch("continued", JOBS[job], checkpoint=str(tmp_path / "stopped" / "checkpoint-5"))
    comparison.assert_equal("continued")


@pytest.mark.oldest
def test_a_federation_refuses_an_adapter_that_it_would_export_wrongly():
    from peft import LoraConfig, get_peft_model

    model = get_peft_model(torch.nn.TransformerEncoderLayer(4, 2, 4), LoraConfig(target_modules=["self_attn"]))
    with pytest.raises(VersionError, match=r"peft>=0\.22"):
        adapter.describe(model)
