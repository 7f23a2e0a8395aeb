"""Classify digits in a Spark ML pipeline: `python examples/spark_digits.py`, with the extras spark and examples."""

import os
import sys

from pyspark.ml import Pipeline
from pyspark.ml.feature import MaxAbsScaler
from pyspark.ml.linalg import Vectors
from pyspark.sql import SparkSession
from sklearn.datasets import load_digits
from torch import nn

from paceline.spark import TorchEstimator


def network() -> nn.Module:
    return nn.Sequential(nn.Linear(64, 64), nn.ReLU(), nn.Linear(64, 10))


def main(spark: SparkSession) -> None:
    rows = [(Vectors.dense(x), int(y)) for x, y in zip(*load_digits(return_X_y=True), strict=True)]
    train, test = spark.createDataFrame(rows, ["pixels", "label"]).randomSplit([0.8, 0.2], seed=0)
    scaler = MaxAbsScaler(inputCol="pixels", outputCol="features")
    fitted = Pipeline(stages=[scaler, TorchEstimator(model=network, stepSize=0.01)]).fit(train)
    print(f"accuracy {fitted.transform(test).where('prediction = label').count() / test.count():.0%}")


if __name__ == "__main__":
    os.environ.update(PYSPARK_PYTHON=sys.executable, SPARK_LOCAL_IP="127.0.0.1")
    main(SparkSession.builder.master("local[2]").config("spark.ui.enabled", "false").getOrCreate())
