"""A `pyspark.ml` Estimator and Model for a PyTorch module."""

import functools
from collections.abc import Callable, Iterator
from typing import Any, Self

import numpy as np
import pyarrow as pa
import safetensors.torch
import torch
from pyspark.ml import Estimator, Model
from pyspark.ml.functions import array_to_vector
from pyspark.ml.param import Param, Params, TypeConverters, shared
from pyspark.ml.util import DefaultParamsReadable, DefaultParamsWritable
from pyspark.sql import functions, types

from paceline.errors import DataError, JobError, ModelError, nearest
from paceline.integrations.spark import columns, schema, supervised
from paceline.integrations.spark.driver import launch
from paceline.integrations.spark.partition import to_tensor
from paceline.integrations.spark.persistence import ModelReader, Named, Writer
from paceline.store.run import Run
from paceline.utils.libraries import PYSPARK

PYSPARK.check()


class _Stage(
    shared.HasFeaturesCol,
    shared.HasPredictionCol,
    shared.HasProbabilityCol,
    shared.HasRawPredictionCol,
    shared.HasLabelCol,
    shared.HasWeightCol,
    shared.HasMaxIter,
    shared.HasStepSize,
    shared.HasRegParam,
    shared.HasSeed,
    DefaultParamsReadable,
    DefaultParamsWritable,
):
    """The parameters of both stages."""

    model = Param(Params._dummy(), "model", "a class or function that builds the torch.nn.Module", Named.of)
    modelArgs = Param(Params._dummy(), "modelArgs", "keyword arguments of model", dict)
    optimizer = Param(Params._dummy(), "optimizer", "a class or function that builds the optimizer", Named.of)
    optimizerArgs = Param(Params._dummy(), "optimizerArgs", "keyword arguments of optimizer, except lr", dict)
    loss = Param(Params._dummy(), "loss", "cross_entropy or mse", TypeConverters.toString)
    batchSize = Param(Params._dummy(), "batchSize", "rows in each worker's batch", TypeConverters.toInt)
    numWorkers = Param(Params._dummy(), "numWorkers", "the number of workers", TypeConverters.toInt)
    settings = Param(Params._dummy(), "settings", "keyword arguments of paceline.spark.launch", dict)

    def __init__(self, **params: Any) -> None:
        super().__init__()
        self._setDefault(modelArgs={}, optimizer=torch.optim.Adam, optimizerArgs={}, loss="cross_entropy", settings={})
        self._setDefault(maxIter=10, stepSize=1e-3, regParam=0.0, seed=0, batchSize=32, numWorkers=2, weightCol="")
        self.setParams(**params)

    def setParams(self, **params: Any) -> Self:
        """Set parameters by name, and return this stage. Raises JobError for an unknown name."""
        for name in params:
            if not self.hasParam(name):
                raise JobError(f"unknown parameter {name!r}", nearest(name, [each.name for each in self.params]))
        return self._set(**params)

    def _builder(self) -> Callable[[], torch.nn.Module]:
        if not self.isDefined("model"):
            raise ModelError("the parameter model is not set", "pass a class or function that builds the module")
        return functools.partial(Named.of(self.getOrDefault("model")).target, **self.getOrDefault("modelArgs"))


class TorchEstimator(_Stage, Estimator):
    """Trains a PyTorch classifier or regressor. `fit` returns a `TorchModel`, or raises an error of `launch`.

    Args:
        **params: The parameters that `explainParams()` and docs/reference/launchers.md#spark-ml-pipelines list.
            `model` is required.

    Example:
        `TorchEstimator(model=nn.Linear, modelArgs={"in_features": 30, "out_features": 2}).fit(dataframe)`
    """

    def _fit(self, dataset: Any) -> TorchModel:
        self._check_params()
        get = self.getOrDefault
        module = _build(self._builder())
        optimizer = functools.partial(Named.of(get("optimizer")).target, lr=get("stepSize"), **get("optimizerArgs"))
        train = supervised.Training(
            self._builder(), optimizer, get("loss"), get("maxIter"), get("batchSize"), get("regParam")
        )
        settings = {"workers": get("numWorkers"), "seed": get("seed"), "progress": False} | get("settings")
        run = launch(train, self._training_rows(dataset), **settings)
        run.load_into(module)
        fitted = self._copyValues(TorchModel())
        fitted._resetUid(self.uid)  # As in MLlib, so that the estimator's parameter maps apply to the model.
        state = {key: each.clone().contiguous() for key, each in module.state_dict().items()}
        fitted.run = run
        fitted._weights = safetensors.torch.save(state)
        return fitted

    def _check_params(self) -> None:
        get = self.getOrDefault
        if get("loss") not in supervised.LOSSES:
            raise JobError(f"unknown loss {get('loss')!r}", nearest(get("loss"), list(supervised.LOSSES)))
        for name, least in {"maxIter": 1, "batchSize": 1, "stepSize": 0, "regParam": 0}.items():
            if not least <= get(name) < float("inf"):
                raise JobError(f"{name} = {get(name)}", f"give a finite number, {least} or more")
        if "lr" in get("optimizerArgs"):
            raise JobError("optimizerArgs contains lr", "set stepSize instead")
        for key, name in {"workers": "numWorkers", "seed": "seed", "batch_size": "batchSize"}.items():
            if key in get("settings") and self.isSet(name):
                raise JobError(f"both {name} and settings[{key!r}] are set", f"keep only {name}")

    def _training_rows(self, dataset: Any) -> Any:
        schema.context_of(dataset)
        names = [self.getFeaturesCol(), self.getLabelCol(), *filter(None, [self.getWeightCol()])]
        for name in names:
            schema.tensor_column(dataset, name)
        for name in names[1:]:
            if not isinstance(kind := dataset.schema[name].dataType, types.NumericType | types.BooleanType):
                raise DataError(f"column {name!r} has type {kind.simpleString()}", "give one number a row")
        return dataset.select([dataset[dataset.columns.index(name)] for name in names])

    def write(self) -> Writer:
        """Return Spark's writer. Raises SaveError if a parameter cannot be stored."""
        return Writer(self)


class TorchModel(_Stage, Model):
    """A trained module. `transform` adds predictions, and for a classifier raw predictions and probabilities.

    Attributes:
        run: The run that trained it, or None after `load`.
    """

    run: Run | None = None
    _weights = b""

    def module(self) -> torch.nn.Module:
        """Return a new copy of the trained module, in eval mode."""
        return _build(self._builder(), self._trained_weights())

    def _trained_weights(self) -> bytes:
        if not self._weights:
            raise ModelError("this TorchModel has no weights", "get one from TorchEstimator.fit or TorchModel.load")
        return self._weights

    def _transform(self, dataset: Any) -> Any:
        builder = self._builder()
        weights = self._trained_weights()
        name, loss, batch_size = map(self.getOrDefault, ("featuresCol", "loss", "batchSize"))
        fields = {} if loss == "mse" else {"rawPredictionCol": "array<double>", "probabilityCol": "array<double>"}
        fields["predictionCol"] = "double"

        def predict(batches: Iterator[pa.Array]) -> Iterator[pa.Array]:
            module = _build(builder, weights)
            for column in batches:
                yield _predict(module, column, name, loss, batch_size)

        udf = functions.arrow_udf(predict, ", ".join(f"{key} {kind}" for key, kind in fields.items()))
        result = dataset.withColumn(self.uid, udf(schema.tensor_column(dataset, name)))
        for key, kind in fields.items():
            if (output := self.getOrDefault(key)) in result.columns:
                raise DataError(f"the DataFrame already has a column {output!r}", f"drop it, or change {key}")
            if output:
                value = functions.col(self.uid)[key]
                result = result.withColumn(output, value if kind == "double" else array_to_vector(value))
        return result.drop(self.uid)

    def write(self) -> Writer:
        """Return Spark's writer. Raises SaveError if a parameter cannot be stored."""
        return Writer(self, self._trained_weights())

    @classmethod
    def read(cls) -> ModelReader:
        """Return Spark's reader, which imports the saved names of the model and optimizer."""
        return ModelReader(cls)


def _build(builder: Callable[[], Any], weights: bytes = b"") -> torch.nn.Module:
    with torch.random.fork_rng(devices=[]):
        module = builder()
    if not isinstance(module, torch.nn.Module):
        raise ModelError(f"model returned a {type(module).__name__}", "return a torch.nn.Module")
    if weights:
        module.load_state_dict(safetensors.torch.load(weights))
    return module.eval()


@torch.no_grad()
def _predict(module: torch.nn.Module, column: Any, name: str, loss: str, batch_size: int) -> Any:
    shape = columns.row_shape(column, name)
    dtype = supervised.dtype_of(module)
    starts = range(0, len(column), batch_size)
    output = torch.cat([module(to_tensor(column.slice(start, batch_size), shape, dtype)) for start in starts])
    found = supervised.predict(output, loss)
    return pa.StructArray.from_arrays([_to_arrow(each.numpy()) for each in found.values()], list(found))


def _to_arrow(array: np.ndarray) -> Any:
    if array.ndim == 1:
        return pa.array(array)
    return pa.ListArray.from_arrays(np.arange(len(array) + 1, dtype=np.int32) * array.shape[1], array.ravel())
