"""Run the whole deployment example, and inspect the files that it writes. `make deploy` installs what this needs."""

import re
from pathlib import Path

import onnx
import pytest

from examples import deploy

pytestmark = pytest.mark.timeout(900)


@pytest.fixture(scope="module")
def folder(tmp_path_factory: pytest.TempPathFactory) -> Path:
    return tmp_path_factory.mktemp("deploy")


@pytest.fixture(scope="module")
def results(folder: Path) -> dict[str, deploy.Measurement]:
    return deploy.main(["--out", str(folder)])


def test_the_deployed_model_is_small_and_as_accurate_as_the_teacher(results: dict[str, deploy.Measurement]) -> None:
    teacher, deployed = results["teacher"], results["deployed"]
    assert teacher.accuracy > 0.97
    assert deployed.accuracy > teacher.accuracy - 0.01
    assert deployed.size_bytes < teacher.size_bytes / 4


def test_each_technique_shrinks_the_file(results: dict[str, deploy.Measurement]) -> None:
    teacher, student, pruned, deployed = (results[n].size_bytes for n in ("teacher", "student", "pruned", "deployed"))
    assert student < 0.5 * teacher
    assert pruned < 0.6 * student
    assert deployed < 0.35 * pruned


def test_the_runtime_uses_integer_kernels(results: dict[str, deploy.Measurement]) -> None:
    kernels = results["deployed"].kernels
    assert kernels.count("QLinearConv") == 2
    assert "QGemm" in kernels
    assert not any(kernel.startswith("Q") for kernel in results["teacher"].kernels)


def test_the_deployed_weights_are_int8_and_trained(results: dict[str, deploy.Measurement], folder: Path) -> None:
    def matrices(name: str) -> list[onnx.TensorProto]:
        return [each for each in onnx.load(folder / f"{name}.onnx").graph.initializer if len(each.dims) > 1]

    assert [each.data_type for each in matrices("deployed")] == [onnx.TensorProto.INT8] * 4
    assert all(a.raw_data != b.raw_data for a, b in zip(matrices("deployed"), matrices("calibrated"), strict=True))


def test_the_guide_runs_the_deployed_model(
    results: dict[str, deploy.Measurement], folder: Path, capsys: pytest.CaptureFixture[str]
) -> None:
    guide = Path(deploy.__file__).parents[1] / "docs/guides/deploy.md"
    code = re.findall(r"```python\n(.*?)```", guide.read_text("utf-8"), re.DOTALL)[-1]
    exec(code.replace("runs/deploy", str(folder)), {})
    assert re.fullmatch(r"\[\d\]\n", capsys.readouterr().out)
