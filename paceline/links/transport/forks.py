"""Close chosen sockets in the forks of this process."""

import os
import socket
import weakref

_sockets: weakref.WeakSet[socket.socket] = weakref.WeakSet()


def close_in_forks(sock: socket.socket) -> None:
    """Keep a DataLoader's processes from holding the link of a dead rank open."""
    _sockets.add(sock)


def _close_inherited_sockets() -> None:
    for sock in list(_sockets):
        sock.close()


os.register_at_fork(after_in_child=_close_inherited_sockets)
