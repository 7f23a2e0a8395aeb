"""The training protocol, as pure state machines that use no clock, socket, thread or tensor.

`paceline.run` drives them over sockets and `paceline.simulate` on virtual time. An `optimizer_index` identifies an
optimizer group: the parameters of one optimizer or model fragment, which have their own rounds and version. Encoded
messages, manifests and event logs keep its released key, `part`.
"""
