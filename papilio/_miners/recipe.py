"""What a miner says about how it has computed an update."""

from typing import NamedTuple


class Recipe(NamedTuple):
    """What a replay needs besides the data."""

    merges: list[tuple[int, int]] = []  # before which step it took the weights of which round
    carries: bool = False  # its first weights contained its previous update
    rates: list[tuple[float, float]] = []  # of each parameter group, at the first and the last step
    training: bool = True  # the model's mode
