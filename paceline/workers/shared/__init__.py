"""The shared-memory backend, `via = "shared"`."""

from paceline.workers.shared.worker import SharedMemoryExchange

worker_side = SharedMemoryExchange
