"""What a miner says about how it has computed an update."""

from typing import NamedTuple

SKETCH_BYTES = 256  # for the gradient of each step


class Recipe(NamedTuple):
    """What a replay needs besides the data."""

    merges: list[tuple[int, int]] = []  # before which step it took the weights of which round
    carries: bool = False  # its first weights contained its previous update
    training: bool = True  # the model's mode
    batch: int = 0  # the size of its batches; 0 stands for the validator's
    items: list[list[int]] = []  # of each step, by rank
    history: tuple[int, list[float]] = (-1, [])  # of its optimizer; see moments.History
    generator: int = 0  # equal on machines that draw the same numbers from a seed
