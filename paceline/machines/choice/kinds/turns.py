"""Passes in turn as a choice. `machines/turns/` computes them."""

from collections.abc import Iterable, Iterator, Sequence

from paceline.machines.choice import timing
from paceline.machines.choice.kinds.base import Group, Setting, WayKind, as_flag, recompute_options
from paceline.machines.choice.ways import Profile, Way
from paceline.machines.turns.passes import PassesInTurn
from paceline.machines.turns.rotation import Rotation


class Turns(WayKind[PassesInTurn]):
    """Each machine computes some of a step's passes."""

    name = "turns"
    noun = "passes in turn"
    label = "machines {names} in turn, with {shares} passes of each step"
    sentence = "machines {names} take turns, and compute {shares} of each step's passes"
    advantage = 0.02  # The other ways rest on trials.
    takes_whole_passes = True

    def flags(self, way: Way) -> list[str]:
        return [as_flag("turns", way.shares)]

    def families(self, profile: Profile, groups: Sequence[Group]) -> list[Iterable[Way]]:
        return [_turns(profile, ranks) for ranks in groups if len(ranks) <= profile.passes_per_sum]

    def passes_s(self, profile: Profile, way: Way) -> tuple[float, list[float]]:
        whole_s = [profile.pass_s(rank) for rank in way.ranks]
        work = timing.relative_work(profile, way)
        sending_s = timing.sending_s(profile, way)
        passes = [profile.passes_per_sum * share / sum(way.shares) for share in way.shares]
        computed = [count + (profile.passes_per_sum - count) * profile.repeated_share for count in passes]
        busy_s = [count * each * work for count, each in zip(computed, whole_s, strict=True)]
        rotation = Rotation(way.shares)
        free_s = [0.0] * len(whole_s)
        script_s = 0.0
        for _ in range(round(profile.passes_per_sum)):
            start_s = max(script_s, free_s[index := rotation.take(1)])
            free_s = [end_s + each * work * profile.repeated_share for end_s, each in zip(free_s, whole_s, strict=True)]
            free_s[index] = start_s + whole_s[index] * work + timing.TASK_S
            if profile.is_serial:
                script_s = start_s + whole_s[index] * profile.total("forward") + timing.send_s(profile, way, 0, 1)
        ends_s = [
            timing.gradients_sent_s(profile, way, end_s + sending_s, each)
            for end_s, each in zip(free_s, whole_s, strict=True)
        ]
        return max(ends_s) + timing.send_s(profile, way, 0, 2), busy_s

    def build(self, setting: Setting) -> PassesInTurn:
        return PassesInTurn(setting.shared)

    def configure(self, runner: PassesInTurn, way: Way) -> None:
        runner.rotation.shares = list(way.shares)


def _turns(profile: Profile, ranks: tuple[int, ...]) -> Iterator[Way]:
    """Give each machine one pass, and each further one to the machine that would finish it first.

    The last one may just as well go to another machine, which leaves the slower one time to send its gradients.
    """
    passes_s = [profile.pass_s(rank) for rank in ranks]
    shares = [1] * len(ranks)
    options = [tuple(shares)]
    for _ in range(round(profile.passes_per_sum) - len(ranks)):
        by_end = sorted(range(len(ranks)), key=lambda index: (shares[index] + 1) * passes_s[index])
        options = [tuple(share + (index == chosen) for index, share in enumerate(shares)) for chosen in by_end[:2]]
        shares = list(options[0])
    for recomputes in recompute_options(profile):
        yield from (Way("turns", ranks, each, recomputes=recomputes) for each in options)
