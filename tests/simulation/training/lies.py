"""Well-formed messages with arbitrary values, which are derived from the types of the messages."""

import functools
import typing

import numpy as np
from marked_model import WIDTH

from papilio._miners.rules import messages

FORGED = "\npapilio: a forged line\x1b[2J"
# What a miner sends. The simulation fails if an honest miner sends anything else.
TYPES = {
    "hello": tuple[int, int, int],
    "report": messages.Report,
    "get": tuple[int, str, int],
    "claim": tuple[messages.Claim, bool],
    "pong": int,
    "piece": None,
    "sketches": None,
    "backup": None,
    "refusal": None,
    "goodbye": None,
}
_OTHER_KINDS = ("disk", "news", "validators", "part", "ping", "end", "", FORGED)
_INTEGERS = (-1, 0, 1, 2, 7, 64, 1000, 10**6, 2**31, 2**40, 2**50, 2**53 - 1)
_FLOATS = (0.0, -1.0, 5e-324, 1e-9, 1.0, 1e40, -1e40, 1.7e308)
_NAMES = ("copy", "settled", "manifest", "pieces", "result", "mean", "start", "epoch", "definition")
_TEXTS = ("", FORGED, FORGED * 2000, "\ud800", "{0} %s", "../..", "9" * 5000, "²", "-1", "0", "1")
_FACTORS = (0.0, -1.0, 0.5, 5.0, 1e6, 1e38, np.inf, np.nan)


@functools.cache
def _children(kind):
    """The types inside that one, by their names."""
    if typing.get_origin(kind) is list:
        return {"item": typing.get_args(kind)[0]}
    if typing.get_origin(kind) is tuple:
        return {str(index): inner for index, inner in enumerate(typing.get_args(kind))}
    return {} if kind in (None, int, float, bool, str) else typing.get_type_hints(kind)


def _paths(kind):
    yield ()
    for name, inner in _children(kind).items():
        yield from ((name, *path) for path in _paths(inner))


# Each is a kind of message, followed by the path to a value in it.
FIELDS = [(name, *path) for name, kind in TYPES.items() for path in _paths(kind)]


def invent(kind, draw):
    if kind is int:
        return draw.choice(_INTEGERS) if draw.random() < 0.6 else draw.randrange(40)
    if kind is float:
        return draw.choice(_FLOATS)
    if kind is bool:
        return draw.random() < 0.5
    if kind is str:
        return draw.choice(("", draw.choice(_NAMES) + "/")) + draw.choice(_TEXTS)
    inner = list(_children(kind).values())
    count = draw.choice((0, 1, 1, 2, 5)) if typing.get_origin(kind) is list else 1
    return kind and [invent(field, draw) for field in inner * count]


def distort(kind, value, path, draw):
    """Returns a copy with another value at the end of the path. Near misses get furthest."""
    is_list = typing.get_origin(kind) is list
    if value is None:
        return invent(kind, draw)
    if path:
        inner = _children(kind)[path[0]]
        value = list(value) or [invent(inner, draw)]
        index = draw.randrange(len(value)) if is_list else list(_children(kind)).index(path[0])
        value[index] = distort(inner, value[index], path[1:], draw)
        return value
    if kind is bool:
        return not value
    if kind is int and draw.random() < 0.5:
        near = (value - 1, value + 1, value // 2, 3 * value, value - 1000, value + 1000)
        return min(max(draw.choice(near), -1), _INTEGERS[-1])
    if is_list and draw.random() < 0.7:
        return draw.choice((value[:-1], value[::-1], value * 2, value[:1] * 200, value[:1] * 3000))
    return invent(kind, draw)


def _scaled(piece, count, factor):
    """The marks stay as they are, so that the oracle can still read them."""
    values = np.frombuffer(piece, np.float32).copy()
    with np.errstate(all="ignore"):
        values[:count] *= factor
    return values.tobytes()


def _distort_piece(piece, draw):
    if draw.random() < 0.1:
        return draw.choice((b"", piece[:-1], piece * 2))
    return _scaled(piece, draw.choice((1, WIDTH, WIDTH)), draw.choice(_FACTORS))


def invent_message(draw, name=None):
    name = name or draw.choice((*TYPES, *_OTHER_KINDS))
    data = f"{draw.random()}{draw.choice(_TEXTS)}".encode(errors="surrogatepass")
    return messages.pack(name, invent(TYPES.get(name), draw), data)


class Liar:
    """Stands between a real miner and its connections, so its lies come in a valid context."""

    def __init__(self, plan, draw, counts):
        self._plan = plan
        self._draw = draw
        self._counts = counts
        self._has_begun = not plan.earns_trust

    def rewrite(self, message):
        """Returns the messages that are sent instead."""
        plan = self._plan
        draw = self._draw
        name, value, data = messages.unpack(message)
        if name == "claim":
            is_trial = messages.read(TYPES[name], value)[0].trial
            self._has_begun = not (plan.earns_trust and is_trial)
        if not self._has_begun or draw.random() >= plan.frequency:
            return [message]
        if plan.factor and name == "piece":
            return [messages.pack(name, value, _scaled(data, WIDTH, plan.factor))]
        own = [field for field in plan.lies if field[0] == name]
        sent = [message]
        if own:
            for field in draw.sample(own, min(len(own), draw.choice((1, 1, 2, 3)))):
                self._counts["lies in " + ".".join(field)] += 1
                value = distort(TYPES[name], value, field[1:], draw)
            data = _distort_piece(data, draw) if name == "piece" else data
            sent = [messages.pack(name, value, data)] * draw.choice((0, 1, 1, 1, 1, 1, 1, 2))
        unasked = [field[0] for field in plan.lies if field[0] in ("backup", "refusal", "goodbye")]
        if unasked and name == "report" and draw.random() < 0.2:
            name = draw.choice(unasked)
            self._counts[f"lies in {name}"] += 1
            sent += [invent_message(draw, name), invent_message(draw)]
        return sent
