"""torchrun for ranks on this host, which no other host can reach: `python -m paceline.check.local_torchrun ARGS`.

torchrun's own store listens on every interface, and asks for no password. PyTorch reuses a `multi_tenant` store that
the same process already has on that port, so this module opens one on loopback first.
"""

import socket
import sys

from torch.distributed import TCPStore, run

HOST = "127.0.0.1"


def main(arguments: list[str]) -> None:
    listener = socket.create_server((HOST, 0))
    port = listener.getsockname()[1]
    store = TCPStore(
        HOST, port, is_master=True, wait_for_workers=False, multi_tenant=True, master_listen_fd=listener.detach()
    )
    run.main([f"--master-addr={HOST}", f"--master-port={store.port}", *arguments])


if __name__ == "__main__":
    main(sys.argv[1:])
