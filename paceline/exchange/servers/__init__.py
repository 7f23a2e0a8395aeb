"""The parameter server backend, `via = "servers"`."""

from paceline.exchange.servers.worker import ServerExchange

worker_side = ServerExchange
