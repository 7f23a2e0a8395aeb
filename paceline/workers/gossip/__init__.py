"""The gossip backend, `via = "gossip"`: each worker trains its own model and averages it with its neighbours'."""

from paceline.workers.gossip.worker import GossipExchange

worker_side = GossipExchange
