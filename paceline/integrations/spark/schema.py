"""Check a DataFrame on the driver, before any task starts."""

from typing import Any

from pyspark.ml.linalg import VectorUDT
from pyspark.sql import functions, types
from pyspark.sql.classic.dataframe import DataFrame

from paceline.errors import DataError, nearest


def context_of(dataframe: Any) -> Any:
    """Return the SparkContext of a DataFrame. Raises DataError for anything that cannot be trained on."""
    if not isinstance(dataframe, DataFrame):
        what = f"the data is a {type(dataframe).__module__}.{type(dataframe).__name__}"
        raise DataError(what, "pass a DataFrame of a classic SparkSession; Spark Connect is not supported")
    if dataframe.isStreaming:
        raise DataError("the DataFrame is a stream", "read it with spark.read")
    return dataframe.sparkSession.sparkContext


def quoted(name: str) -> str:
    """Quote a column's name, so that Spark does not read its dots as struct fields."""
    return f"`{name.replace('`', '``')}`"


def tensor_column(dataframe: Any, name: str) -> Any:
    """Return a column in a type that `columns.to_numpy` decodes. Raises DataError if it has none."""
    if name not in dataframe.columns:
        raise DataError(f"the DataFrame has no column {name!r}", nearest(name, dataframe.columns))
    if dataframe.columns.count(name) > 1:
        raise DataError(f"the DataFrame has several columns named {name!r}", "rename or drop one")
    column = functions.col(quoted(name))
    element = kind = dataframe.schema[name].dataType
    if isinstance(kind, VectorUDT):
        return functions.unwrap_udt(column)
    doubles = types.DoubleType()
    while isinstance(element, types.ArrayType):
        element = element.elementType
        doubles = types.ArrayType(doubles)
    if not isinstance(element, types.NumericType | types.BooleanType):
        fix = "select only numbers, booleans, arrays of them and pyspark.ml vectors; StringIndexer encodes text"
        raise DataError(f"column {name!r} has type {kind.simpleString()}", fix)
    return column.cast(doubles) if isinstance(element, types.DecimalType) else column
