"""Time FedAvg rounds in Flower's simulation, with one actor for each core. Arguments: clients, rounds."""

import itertools
import json
import os
import sys
import time

import flwr
import torch
from flwr.app import ArrayRecord, Context, Message, MetricRecord, RecordDict
from flwr.clientapp import ClientApp
from flwr.serverapp import Grid, ServerApp
from flwr.serverapp.strategy import FedAvg
from flwr.simulation import run_simulation

from benchmarks.federated import workload

client, server = ClientApp(), ServerApp()


@client.train()
def train(message: Message, context: Context) -> Message:
    torch.set_num_threads(1)
    model, optimizer = workload.build()
    model.load_state_dict(message.content["arrays"].to_torch_state_dict())
    workload.epoch(model, optimizer, workload.loader(int(context.node_config["partition-id"])))
    metrics = MetricRecord({"num-examples": workload.EXAMPLES})
    return Message(RecordDict({"arrays": ArrayRecord(model.state_dict()), "metrics": metrics}), reply_to=message)


@server.main()
def serve(grid: Grid, context: Context) -> None:
    def count(replies: list[RecordDict], _: str) -> MetricRecord:
        assert len(replies) == clients
        ends_s.append(time.perf_counter())
        return MetricRecord()

    strategy = FedAvg(fraction_evaluate=0, min_train_nodes=clients, train_metrics_aggr_fn=count)
    strategy.start(grid, ArrayRecord(workload.build()[0].state_dict()), rounds + 1)  # The first round warms up.


if __name__ == "__main__":
    clients, rounds = map(int, sys.argv[1:])
    ends_s: list[float] = []
    cluster = {"num_cpus": len(os.sched_getaffinity(0)), "object_store_memory": 200_000_000}
    backend = {"client_resources": {"num_cpus": 1, "num_gpus": 0}, "init_args": cluster}
    run_simulation(server, client, clients, backend_config=backend)
    assert len(ends_s) == rounds + 1
    print(json.dumps({"version": flwr.__version__, "rounds_s": [b - a for a, b in itertools.pairwise(ends_s)]}))
