"""Time one round of Flower's SecAgg+ workflow and client mod. Runs in Flower's environment and prints JSON.

Messages pass by function call, so the time includes neither Ray nor a network.
Arguments: clients, parameters, dropouts, shares, threshold.
"""

import copy
import json
import sys
import time

import flwr
import numpy as np
from flwr.client import ClientApp, NumPyClient
from flwr.client.mod import secaggplus_mod
from flwr.common import ArrayRecord, ConfigRecord, Context, RecordDict
from flwr.server import LegacyContext
from flwr.server.compat.grid_client_proxy import GridClientProxy
from flwr.server.workflow import SecAggPlusWorkflow
from flwr.server.workflow.constant import MAIN_CONFIGS_RECORD, MAIN_PARAMS_RECORD, Key
from flwr.supercore.task_identity import TaskIdentity


class Client(NumPyClient):
    def __init__(self, update):
        self.update = update

    def fit(self, parameters, config):
        return [self.update], 1000, {}  # The default max_weight, at which Flower is most precise.


class DirectGrid:
    """Calls each client's app. The first `dropouts` clients vanish after they have shared their keys."""

    def __init__(self, updates, dropouts):
        self.dropouts = dropouts
        self.app = ClientApp(lambda context: Client(updates[context.node_id - 1]).to_client(), mods=[secaggplus_mod])
        self.contexts = {node: Context(1, node, {}, RecordDict(), {}) for node in range(1, len(updates) + 1)}

    def send_and_receive(self, messages, timeout=None):
        return [
            self.app(copy.deepcopy(message), self.contexts[node])
            for message in messages
            if (node := message.metadata.dst_node_id) > self.dropouts or not message.content.array_records
        ]


def measure(clients, parameters, dropouts, shares, threshold):
    updates = np.random.default_rng(0).standard_normal((clients, parameters), np.float32)
    grid, context = DirectGrid(updates, dropouts), LegacyContext(Context(1, 0, {}, RecordDict(), {}))
    for node in grid.contexts:
        context.client_manager.register(GridClientProxy(node, grid, 1))
    context.state[MAIN_CONFIGS_RECORD] = ConfigRecord({Key.CURRENT_ROUND: 1})
    context.state[MAIN_PARAMS_RECORD] = ArrayRecord([np.zeros(parameters, np.float32)])
    began_s = time.perf_counter()
    SecAggPlusWorkflow(shares, threshold)(grid, context)
    seconds = time.perf_counter() - began_s
    [mean] = [flwr.common.bytes_to_ndarray(array.data) for array in context.state[MAIN_PARAMS_RECORD].values()]
    error = np.abs(mean - updates[dropouts:].mean(axis=0, dtype=np.float64)).max()
    return {"seconds": seconds, "error": float(error), "version": flwr.__version__}


if __name__ == "__main__":
    TaskIdentity.task_id = TaskIdentity.run_id = TaskIdentity.node_id = 1
    measure(3, 10, 0, 3, 2)  # Warm up.
    print(json.dumps(measure(*map(int, sys.argv[1:]))))
