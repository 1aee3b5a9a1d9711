"""The largest number of ranks, for the launcher and for new groups."""

MAX_RANKS = 256  # kMaxRanks in csrc/core/ids.hpp
WHY_LIMITED = (
    "Papilio connects every pair of a group's ranks, its messages have room for "
    f"{MAX_RANKS} ranks, and the default group holds all ranks of a job. Use fewer ranks"
)
