"""The keys and values behind the ranks' `torch.distributed.Store`."""

from paceline.protocol.messages.ddp import StoreReply, StoreRequest


class KeyValueStore:
    """Answers requests as PyTorch's `TCPStore` does. Those for a missing key wait until a rank sets it.

    >>> store = KeyValueStore()
    >>> store.handle(1, StoreRequest(0, "get", ("port",)))
    []
    >>> [(rank, reply.value) for rank, reply in store.handle(0, StoreRequest(0, "set", ("port",), b"80"))]
    [(0, b''), (1, b'80')]
    """

    def __init__(self) -> None:
        self._values: dict[str, bytes] = {}
        self._waiting: list[tuple[int, StoreRequest]] = []

    def handle(self, rank: int, request: StoreRequest) -> list[tuple[int, StoreReply]]:
        """Return the replies that are due, each with its rank."""
        if request.method == "cancel":  # The rank has stopped waiting.
            self._waiting = [(at, each) for at, each in self._waiting if (at, each.number) != (rank, request.number)]
            return []
        requests = [(rank, request), *self._waiting]
        self._waiting = []
        replies = []
        for asker, each in requests:
            if each.method in ("get", "wait") and not self._has_all(each):
                self._waiting.append((asker, each))
            else:
                replies.append((asker, self._answer(each)))
        return replies

    def _has_all(self, request: StoreRequest) -> bool:
        return all(key in self._values for key in request.keys)

    def _answer(self, request: StoreRequest) -> StoreReply:
        values = self._values
        key = "".join(request.keys[:1])
        match request.method:
            case "set":
                values[key] = request.value
            case "append":
                values[key] = values.get(key, b"") + request.value
            case "get":
                return StoreReply(request.number, value=values.get(key, b""))
            case "add":
                try:
                    total = int(values.get(key, b"0")) + request.amount
                except ValueError:
                    return StoreReply(request.number, error=f"the value of {key!r} is not a number")
                values[key] = str(total).encode()
                return StoreReply(request.number, count=total)
            case "compare_set":
                if values.get(key, b"") == request.expected:
                    values[key] = request.value
                return StoreReply(request.number, value=values.get(key, request.expected))
            case "delete_key":
                return StoreReply(request.number, count=int(values.pop(key, None) is not None))
            case "check":
                return StoreReply(request.number, count=int(self._has_all(request)))
            case "list_keys":
                return StoreReply(request.number, keys=tuple(values))
        return StoreReply(request.number)
