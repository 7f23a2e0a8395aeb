"""Host groups (racks, pods or sites) with limited bandwidth between them."""

import math
from dataclasses import dataclass

from paceline.errors import JobError


@dataclass(frozen=True)
class Groups:
    """Groups of `hosts` hosts. Traffic between groups either gets 1/`oversubscription` of the network cards' bandwidth
    (2 for a 2:1 fat tree), or shares one `link` from the `links` profile. Raises JobError for an invalid value or if
    both are given."""

    hosts: int
    oversubscription: float = 1.0
    link: str = ""

    def __post_init__(self) -> None:
        if self.hosts < 1:
            raise JobError(f"groups of {self.hosts} hosts", "give 1 or more")
        if not 1 <= self.oversubscription < math.inf:
            raise JobError(f"oversubscription = {self.oversubscription}", "it is 1 (none) or more, as 2 for 2:1")
        if self.link and self.oversubscription != 1:
            fix = "give either an oversubscription or a link"
            raise JobError(f"oversubscription = {self.oversubscription} of the link {self.link!r}", fix)


def parse(text: str) -> Groups:
    """Groups from HOSTS:OVERSUBSCRIPTION or HOSTS:LINK. Raises JobError for anything else.

    >>> parse("16:2")
    Groups(hosts=16, oversubscription=2.0, link='')
    >>> parse("32:between regions")
    Groups(hosts=32, oversubscription=1.0, link='between regions')
    """
    hosts, _, how = text.partition(":")
    if not hosts.strip().isdecimal() or len(hosts) > 20 or not how.strip():
        fix = "give hosts per group and their uplink, such as 16:2 (a 2:1 tree) or '32:between regions'"
        raise JobError(f"groups = {text!r}", fix)
    try:
        return Groups(int(hosts), float(how.strip().removesuffix(":1")))
    except ValueError:
        return Groups(int(hosts), link=how.strip())
