"""How the launcher ends."""

EXIT_SOME_FAILED = 1
EXIT_ALL_FAILED = 2
EXIT_USAGE = 64
EXIT_CANNOT_START = 69


class CannotStart(Exception):
    """The store or a rank could not be started; the text says why and what to do."""
