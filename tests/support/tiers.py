"""Divides the cases of a parametrized test among the tiers."""

import pytest


def cases(values, quick=(), ci=()):
    """Returns ``values`` for ``parametrize``. Those in ``quick`` run in `make test`, those in
    ``ci`` in the rest of CI, and all others in `make test-nightly`. A tuple holds the values of
    several parameters."""
    values = list(values)
    unknown = [value for value in (*quick, *ci) if value not in values]
    assert not unknown, f"{unknown} are not among the cases"

    def marked(value):
        if value in ci:
            return value
        mark = pytest.mark.quick if value in quick else pytest.mark.nightly
        return pytest.param(*(value if isinstance(value, tuple) else [value]), marks=mark)

    return [marked(value) for value in values]
