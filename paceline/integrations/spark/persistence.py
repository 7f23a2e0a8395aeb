"""Save pipeline stages without pickle: parameters as JSON, classes and functions by name, weights as safetensors."""

import contextlib
import json
import pkgutil
import tempfile
from pathlib import Path
from typing import Any

from pyspark.ml.util import DefaultParamsReader, DefaultParamsWriter

from paceline.errors import ModelError, SaveError

WEIGHTS = "model.safetensors"


class Named(str):
    """A class or function in a parameter. JSON stores it as "module:name"."""

    target: Any

    @classmethod
    def of(cls, value: Any) -> Named:
        if isinstance(value, cls):
            return value
        if isinstance(value, str):
            try:
                value = pkgutil.resolve_name(value)
            except (ImportError, AttributeError, ValueError) as error:
                raise ModelError(f"cannot import {value!r}: {error}", "define or install it first") from None
        if not callable(value) or (hasattr(value, "state_dict") and not isinstance(value, type)):
            what = f"got a {type(value).__name__} object, but each worker builds its own model and optimizer"
            raise ModelError(what, "pass a class or a function that builds it")
        named = cls(f"{getattr(value, '__module__', '')}:{getattr(value, '__qualname__', repr(value))}")
        named.target = value
        return named

    def check_importable(self) -> None:
        with contextlib.suppress(ModelError):
            if Named.of(str(self)).target == self.target:
                return
        raise SaveError(f"{self} cannot be saved by name", "use a class or function at the top level of a module")


class Writer(DefaultParamsWriter):
    """Checks the parameters before `overwrite()` can delete anything."""

    def __init__(self, instance: Any, weights: bytes = b"") -> None:
        super().__init__(instance)
        self._weights = weights
        for param, value in instance.extractParamMap().items():
            if isinstance(value, Named):
                value.check_importable()
            try:
                json.dumps(value)
            except TypeError as error:
                raise SaveError(f"cannot save {param.name}: {error}", "use numbers, text, lists and dicts") from None

    def saveImpl(self, path: str) -> None:
        super().saveImpl(path)
        if self._weights:
            with tempfile.TemporaryDirectory() as folder:
                Path(folder, WEIGHTS).write_bytes(self._weights)
                _copy_weights(self.sc, f"file:{folder}", path)


class ModelReader(DefaultParamsReader):
    def load(self, path: str) -> Any:
        model = super().load(path)
        with tempfile.TemporaryDirectory() as folder:
            _copy_weights(self.sc, path, f"file:{folder}")
            model._weights = Path(folder, WEIGHTS).read_bytes()
        return model


def _copy_weights(context: Any, source: str, target: str) -> None:
    """Copy through Hadoop, so that a path means the same as for the stage's metadata."""
    fs = context._jvm.org.apache.hadoop.fs
    conf = context._jsc.hadoopConfiguration()
    old = fs.Path(source, WEIGHTS)
    new = fs.Path(target, WEIGHTS)
    fs.FileUtil.copy(old.getFileSystem(conf), old, new.getFileSystem(conf), new, False, conf)
