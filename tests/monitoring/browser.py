"""Operate a page in headless Chromium, through the DevTools protocol on a pair of pipes."""

import contextlib
import itertools
import json
import os
import subprocess

from tests.support.watch import FLAGS


@contextlib.contextmanager
def opened(url, profile):
    """Yield a function that sends one command to the page's tab, and returns its result."""
    flags = [*FLAGS.split(), "remote-debugging-pipe", f"user-data-dir={profile}", "window-size=1280,900"]
    flags += ["no-sandbox"] * (os.geteuid() == 0)
    command = ["sh", "-c", 'exec chromium "$@" 3<&0 4>&1 </dev/null >/dev/null', "sh", *(f"--{each}" for each in flags)]
    numbers, session = itertools.count(), {}
    with subprocess.Popen(command, stdin=subprocess.PIPE, stdout=subprocess.PIPE) as browser:

        def send(method, **params):
            request = {"id": next(numbers), "method": method, "params": params, **session}
            browser.stdin.write(json.dumps(request).encode() + b"\0")
            browser.stdin.flush()
            while True:
                message = itertools.takewhile(lambda byte: byte not in b"\0", iter(lambda: browser.stdout.read(1), b""))
                if (reply := json.loads(b"".join(message))).get("id") == request["id"]:
                    return reply["result"]

        try:
            session |= send("Target.attachToTarget", flatten=True, **send("Target.createTarget", url=url))
            yield send
        finally:
            browser.terminate()
