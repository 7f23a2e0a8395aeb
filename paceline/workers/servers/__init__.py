"""The parameter server backend, `via = "servers"`."""

from paceline.workers.servers.worker import ServerExchange

worker_side = ServerExchange
