"""Disables a rule, by replacing a piece of its source."""

import contextlib
import inspect
import pkgutil
import textwrap


@contextlib.contextmanager
def disabled(name, old, new):
    function = pkgutil.resolve_name(f"papilio.{name}")
    function = function.fget if isinstance(function, property) else function
    source = textwrap.dedent(inspect.getsource(function))
    assert source.count(old) == 1, f"{name} has changed"
    scope = {}
    exec(source.replace(old, new), function.__globals__, scope)
    code, mutant = function.__code__, scope[function.__name__]
    function.__code__ = getattr(mutant, "fget", mutant).__code__
    try:
        yield
    finally:
        function.__code__ = code
