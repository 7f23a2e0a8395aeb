"""Drives a `Server` on virtual time, with scripted updates or with real sites."""

import torch

from paceline.federated.messages import Initial, Update
from paceline.federated.server import Journal, Server
from paceline.federated.settings import Settings


class Events(Journal):
    def __init__(self):
        self.all = []

    def write(self, kind, **fields):
        self.all.append((kind, fields))

    def __call__(self, kind, field):
        return [fields[field] for found, fields in self.all if found == kind]


class Driver:
    """Connects the clients `names`. `tasks` has each client's unanswered message. The model's parameter is "w"."""

    def __init__(self, names="ab", w=(0.0,), buffers=None, server=None, **settings):
        self.events, self.tasks, self.now = Events(), {}, 0.0
        self.server = server or Server(
            Settings(
                **{"clients": len(names), "evaluate_every": 0, "check": False, "on_void": "pause", "rejoin_s": 0}
                | settings
            ),
            self.events,
        )
        for name in names:
            self.call("connect", name)
        if w is not None:
            self.send(names[0], Initial({"w": torch.as_tensor(w)} | (buffers or {}), tuple(buffers or ())))

    @property
    def w(self):
        return self.server.state.weights["w"].tolist()

    def call(self, method, *args):
        self.tasks.update(getattr(self.server, method)(*args, self.now))

    def send(self, name, message):
        self.tasks.pop(name, None)
        self.call("handle", name, message)

    def update(self, name, *delta, weight=1.0, **fields):
        self.send(name, Update(self.tasks[name].round, weight, {"w": torch.tensor(delta)}, **fields))

    def run(self, sites, until=lambda: False):
        while self.tasks and not until():
            name = next(iter(self.tasks))
            for answer in sites[name].handle(self.tasks.pop(name)):
                if sites[name].error:
                    raise sites[name].error
                self.send(name, answer)
        return self
