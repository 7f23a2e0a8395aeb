"""The shared-memory backend, `via = "shared"`."""

from paceline.exchange.shared.worker import SharedMemoryExchange

worker_side = SharedMemoryExchange
