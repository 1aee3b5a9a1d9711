"""Tells a bad host from bad data. The rules are pure, so all members agree.

Bad data moves between the ranks, whereas a bad host spoils far more steps than any other one.
"""

Strikes = dict[int, list[int]]  # the recent steps that each rank has spoiled

_REMEMBERED = 256  # steps
_FEW = 3  # strikes
_SOON = 16  # steps
_UNBROKEN = 8  # strikes in a row, which no other rank's strikes excuse


def add(strikes: Strikes, rank: int, step: int) -> None:
    strikes.setdefault(rank, []).append(step)
    for other, steps in list(strikes.items()):
        strikes[other] = [old for old in steps if step - old < _REMEMBERED]
        if not strikes[other]:
            del strikes[other]


def blames_host(strikes: Strikes, rank: int, step: int) -> bool:
    own = strikes.get(rank, [])
    if sum(step - old < _UNBROKEN for old in own) >= _UNBROKEN:
        return True
    most_of_others = max((len(strikes[other]) for other in strikes if other != rank), default=0)
    is_frequent = sum(step - old < _SOON for old in own) >= _FEW
    return is_frequent and len(own) >= _FEW + 2 * most_of_others
