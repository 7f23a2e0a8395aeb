"""Sparse embedding tables that are stored on parameter servers, and their row optimizers."""

from paceline.model.sparse.embedding import Embedding
from paceline.model.table_spec import FTRL, SGD, Adagrad, Adam, Evict, RowAdagrad

__all__ = ["FTRL", "SGD", "Adagrad", "Adam", "Embedding", "Evict", "RowAdagrad"]
__path__: list[str] = []  # Lets the alias table serve the released `paceline.nn.embedding`.
