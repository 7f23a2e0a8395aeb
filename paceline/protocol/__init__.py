"""The training protocol, as pure state machines that use no clock, socket, thread or tensor.

`paceline.runtime` drives them over sockets and `paceline.simulate` on virtual time. Throughout the package, a *part* is
an optimizer group: the parameters of one optimizer or model fragment, which have their own rounds and version.
"""
