"""All-reduce as a pure schedule of sends and receives for each rank.

The native process group executes these schedules, and the simulator times them. `ring`, `halving` and `direct` are
reduce-scatters, `hierarchical` nests them over hosts, and `all_reduce` appends the matching all-gather.

    tree = by_host(["a", "a", "b"])
    rounds = pick(widths(tree), Bytes("100 MB")).rounds(tree, rank=1, start=0, stop=25_000_000)
"""

from paceline.links.collectives.algorithm_choice import AlgorithmChoice as AlgorithmChoice
from paceline.links.collectives.algorithm_choice import LinkCost as LinkCost
from paceline.links.collectives.algorithm_choice import pick as pick
from paceline.links.collectives.direct import direct as direct
from paceline.links.collectives.halving import halving as halving
from paceline.links.collectives.hierarchical import Tree as Tree
from paceline.links.collectives.hierarchical import hierarchical as hierarchical
from paceline.links.collectives.ring import ring as ring
from paceline.links.collectives.schedule import Move as Move
from paceline.links.collectives.schedule import Round as Round
from paceline.links.collectives.schedule import Rounds as Rounds
from paceline.links.collectives.schedule import all_reduce as all_reduce
from paceline.links.collectives.schedule import to_all_gather as to_all_gather
from paceline.links.collectives.topology import by_host as by_host
from paceline.links.collectives.topology import widths as widths
