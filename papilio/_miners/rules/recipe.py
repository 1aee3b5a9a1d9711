"""What a miner reports about an update, and which reports the job accepts. The rules are pure.

The job dictates all that could make two steps' gradients differ by more than their data, because
a miner could compute such differences without the data.
"""

from typing import NamedTuple

SKETCH_BYTES = 256  # for the gradient of each step
_LEAST_LARGE_STEPS = 4


class Recipe(NamedTuple):
    """What a replay needs besides the data."""

    merges: list[tuple[int, int]] = []  # before which step it took the weights of which round
    carries: bool = False  # its first weights contained its previous update
    batch: int = 0  # the samples of its batches, or 0 if the job cannot divide them
    items: list[list[int]] = []  # of each step, by rank

    @property
    def rounds(self) -> list[int]:
        return [round for _, round in self.merges]

    @property
    def sizes(self) -> list[int]:
        """The items of each step on all ranks."""
        sizes = [0] * max(map(len, self.items), default=0)
        for counts in self.items:
            for step, count in enumerate(counts):
                sizes[step] += max(count, 0)
        return sizes

    def merges_once(self, steps: int) -> bool:
        """An update begins at one round, and takes the result of a later one at most once."""
        match self.merges:
            case [(0, _)]:
                return True
            case [(0, first), (step, later)]:
                return 0 < step < steps and first < later
        return False

    @property
    def has_full_steps(self) -> bool:
        """Whether each rank has had the same whole batches in every step in which it had data.

        A short batch weighs as much as a full one, so its few samples would make up the gradient.
        """
        counts = {count for counts in self.items for count in counts} - {0}
        return len(counts) <= 1 and not any(count % max(self.batch, 1) for count in counts)

    @property
    def is_even(self) -> bool:
        """An audit compares steps of similar size, so it needs several of the largest ones."""
        sizes = self.sizes
        return sum(sizes) >= _LEAST_LARGE_STEPS * max(sizes, default=0)
