"""``papilio.Options``: what a user may set, where each value comes from, and what is legal."""

import dataclasses
import difflib
import math
import os
import typing
import unicodedata

from papilio import _environment
from papilio._log import logger

_PREFIX = "PAPILIO_"
# Variables that are no Options field.
_OTHER_VARIABLES = {
    "PAPILIO_SECRET",
    "PAPILIO_SECRET_FILE",
    "PAPILIO_LOG",
    "PAPILIO_EVENTS_FILE",
    "PAPILIO_RDMA",
    "PAPILIO_GPU_ROUTE",
    "PAPILIO_GPU_TRIAL",
    "PAPILIO_REJOIN",
    "PAPILIO_LAUNCH",
    "PAPILIO_LAUNCHER",
    "PAPILIO_BACKEND",
    "PAPILIO_STEPS",
    "PAPILIO_SNAPSHOT_MEMORY",
    "PAPILIO_INVITATION",
    "PAPILIO_HOME",
    "PAPILIO_PEERS",
    "PAPILIO_WAIT_FOR",
    "PAPILIO_MANIFEST",
    "PAPILIO_OPEN",
    "PAPILIO_SERVE",
    "PAPILIO_NEW_DATA",
    "PAPILIO_NEW_STATE",
    "PAPILIO_STATUS",
    "PAPILIO_CONGESTION",
    "PAPILIO_SOCKET_THREADS",
    "PAPILIO_TRACE",
    "PAPILIO_TRACE_MB",
    "PAPILIO_TEST_HOOK",
    "PAPILIO_TEST_DAMAGE",
}
_LOG_LEVELS = ("debug", "info", "warn", "error", "off")
# All but the first select host staging.
UNNAMED_HOST_BACKENDS = ("auto", "off", "")


@dataclasses.dataclass(frozen=True)
class _Rule:
    """What a field may hold: one of ``choices``, or a number in ``[low, high]``."""

    choices: tuple = ()
    low: float = -math.inf
    high: float = math.inf

    def describe(self) -> str:
        if self.choices:
            return "one of " + ", ".join(repr(choice) for choice in self.choices)
        return f"between {self.low:g} and {self.high:g}"

    def allows(self, value) -> bool:
        if self.choices:
            return value in self.choices
        return math.isfinite(value) and self.low <= value <= self.high


_RULES = {
    "mode": _Rule(choices=("consistent", "bounded", "strict")),
    "patience": _Rule(low=0.05, high=3600),
    "fallback": _Rule(choices=("local", "zero")),
    "slow_strikes": _Rule(low=1, high=1000),
    "blacklist_seconds": _Rule(low=0.1, high=3600),
    "min_peers": _Rule(low=1, high=256),
    "quorum": _Rule(choices=("live", "majority")),
    "weight": _Rule(low=0, high=1e9),
    "nonfinite": _Rule(choices=("drop", "propagate")),
    "substitute": _Rule(choices=("warn", "raise")),
    "codec": _Rule(choices=("raw", "bf16", "fp16", "int8", "int4", "int2")),
    "integrity": _Rule(choices=("payload", "header")),
    "transport": _Rule(choices=("auto", "ucx", "shm", "tls")),
    "encryption": _Rule(choices=("auto", "on", "off")),
    "gpu_direct": _Rule(choices=("off", "auto", "on")),
    "hierarchy": _Rule(choices=("auto", "off")),
    "gpu_timeout": _Rule(low=0.1, high=1e7),
    "report_history": _Rule(low=1, high=1_000_000),
}


@dataclasses.dataclass
class Options:
    """The options of one process group. The manual's [Options](options.md) describes each field.

    Pass them as ``init_process_group("papilio", pg_options=papilio.Options(patience=2.0))``.
    A field that is None takes the value of its environment variable, such as ``PAPILIO_PATIENCE``,
    or else its default. Durations are in seconds.
    """

    mode: typing.Literal["consistent", "bounded", "strict"] | None = None
    patience: float | None = None
    fallback: typing.Literal["local", "zero"] | None = None
    slow_strikes: int | None = None
    blacklist_seconds: float | None = None
    min_peers: int | None = None
    quorum: typing.Literal["live", "majority"] | None = None
    weight: float | None = None
    fingerprint: str | None = None
    nonfinite: typing.Literal["drop", "propagate"] | None = None
    codec: typing.Literal["raw", "bf16", "fp16", "int8", "int4", "int2"] | None = None
    integrity: typing.Literal["payload", "header"] | None = None
    transport: typing.Literal["auto", "ucx", "shm", "tls"] | None = None
    gpu_direct: typing.Literal["off", "auto", "on"] | None = None
    interface: str | None = None
    hierarchy: typing.Literal["auto", "off"] | None = None
    host_backend: str | None = None
    report_history: int | None = None
    listen: str | None = None
    announce: str | None = None
    substitute: typing.Literal["warn", "raise"] | None = None
    encryption: typing.Literal["auto", "on", "off"] | None = None
    gpu_timeout: float | None = None

    def validate(self) -> "Options":
        """Returns a copy with every field filled in. Raises ValueError for an invalid value."""
        filled = {}
        for field in dataclasses.fields(self):
            value = getattr(self, field.name)
            origin = f"Options.{field.name}"
            if value is None:
                value, origin = _from_environment(field.name)
            filled[field.name] = _checked(field.name, value, origin)
        if filled["host_backend"].lower() == "papilio":  # torch knows it, so it would be nested
            raise ValueError(
                "papilio: host_backend='papilio' is not allowed; use 'auto', 'nccl' or 'off'"
            )
        if filled["host_backend"] not in UNNAMED_HOST_BACKENDS and filled["hierarchy"] == "off":
            raise ValueError(
                f"papilio: Options.host_backend={filled['host_backend']!r} needs hierarchy='auto',"
                " but it is 'off'"
            )
        if filled["transport"] == "tls" and filled["encryption"] == "off":
            raise ValueError("papilio: transport='tls' contradicts encryption='off'; unset one")
        return Options(**filled)


_DEFAULTS = {
    "mode": "consistent",
    "patience": 5.0,
    "fallback": "local",
    "slow_strikes": 3,
    "blacklist_seconds": 30.0,
    "min_peers": 1,
    "quorum": "live",
    "weight": 1.0,
    "fingerprint": "",
    "nonfinite": "propagate",
    "substitute": "raise",
    "codec": "raw",
    "integrity": "payload",
    "transport": "auto",
    "encryption": "auto",
    "gpu_direct": "auto",
    "interface": "",
    "listen": "",
    "announce": "",
    "hierarchy": "auto",
    "host_backend": "auto",
    "gpu_timeout": 120.0,
    "report_history": 256,
}
_TYPES: dict[str, typing.Any] = {name: type(value) for name, value in _DEFAULTS.items()}


_SECONDS = ("patience", "blacklist_seconds", "gpu_timeout")


def _from_environment(name: str) -> tuple[typing.Any, str]:
    variable = _PREFIX + name.upper()
    text = _environment.text(variable)
    if text is None:
        return _DEFAULTS[name], f"default of {name}"
    return text, variable


def _number(name: str, written: str) -> float:
    if name in _SECONDS:
        return _environment.seconds(written)
    return _environment.number(written, whole=_TYPES[name] is int)


def _choice(value: str, choices: tuple) -> str:
    """The one of ``choices`` that was meant, else ``value``."""
    word = value.strip().lower()
    if "off" in choices and word in _environment.OFF:
        return "off"
    return word if word in choices else value


def _checked(name: str, value, origin: str):
    kind = _TYPES[name]
    rule = _RULES.get(name)
    wanted = rule.describe() if rule else "a string"
    given = value
    try:
        if kind is str:
            if not isinstance(value, str):
                raise TypeError
            # Ranks compare texts: one that was typed on another system must be the same.
            value = unicodedata.normalize("NFC", value.strip())
            value = _choice(value, rule.choices) if rule else value
            value = _choice(value, UNNAMED_HOST_BACKENDS) if name == "host_backend" else value
        elif isinstance(value, bool):
            raise TypeError
        else:
            if isinstance(value, str):
                value = _number(name, value)
            if kind(value) != value:
                raise ValueError
            value = kind(value)
        if rule and not rule.allows(value):
            raise ValueError
    except (TypeError, ValueError, OverflowError) as error:
        why = f": {error}" if isinstance(error, _environment.Ambiguous) else ""
        raise ValueError(
            f"papilio: {origin}={given!r} is not allowed{why}; it must be {wanted}"
        ) from None
    return value


def log_level() -> str:
    """Value of PAPILIO_LOG; raises ValueError for an unknown level."""
    given = _environment.text("PAPILIO_LOG") or "warn"
    level = _choice("warn" if given.lower() == "warning" else given, _LOG_LEVELS)
    if level not in _LOG_LEVELS:
        raise ValueError(f"papilio: PAPILIO_LOG={given!r} is not one of {', '.join(_LOG_LEVELS)}")
    return level


def log(line: str) -> None:
    """Logs a warning, unless PAPILIO_LOG hides warnings."""
    if log_level() not in ("error", "off"):
        logger.warning(line)


def nearest_known(variable: str) -> str | None:
    """The known name nearest to an unknown PAPILIO_* variable; None for a known one."""
    known = {_PREFIX + name.upper() for name in _DEFAULTS} | _OTHER_VARIABLES
    if variable in known or variable.startswith("PAPILIO_UCX_"):  # UCX knows those
        return None
    return difflib.get_close_matches(variable, known, n=1, cutoff=0.0)[0]


_warned: set[str] = set()


def warn_unknown_variables() -> None:
    """Names every PAPILIO_* variable that means nothing, once, with the nearest known name."""
    for variable in sorted(os.environ):
        if not variable.startswith(_PREFIX) or variable in _warned:
            continue
        near = nearest_known(variable)
        if near is None:
            continue
        _warned.add(variable)
        logger.warning(
            f"papilio: environment variable {variable} is unknown and ignored; did you mean {near}?"
        )


def to_settings(options: Options, native):
    """The C++ form of validated options; ``native`` is the extension module."""
    settings = native.Settings()
    settings.fingerprint = options.fingerprint
    settings.interface = options.interface
    settings.listen = options.listen
    settings.announce = options.announce
    settings.transport = options.transport
    settings.encryption = options.encryption
    settings.gpu_direct = options.gpu_direct
    settings.log_level = log_level()
    settings.substitute = options.substitute
    settings.hierarchy = options.hierarchy
    settings.host_backend = options.host_backend
    settings.report_history = options.report_history
    settings.set_mode(options.mode)
    settings.set_patience(options.patience)
    settings.set_gpu_timeout(options.gpu_timeout)
    settings.set_fallback_zero(options.fallback == "zero")
    settings.set_slow_strikes(options.slow_strikes)
    settings.set_blacklist_seconds(options.blacklist_seconds)
    settings.set_quorum_majority(options.quorum == "majority")
    settings.set_min_peers(options.min_peers)
    settings.set_weight(options.weight)
    settings.set_nonfinite_propagate(options.nonfinite == "propagate")
    settings.set_codec(options.codec)
    settings.set_payload_checksum(options.integrity == "payload")
    return settings


def to_native(options: Options):
    """The form in which torch hands options to a group that is split from another."""
    from papilio import _native

    native = _native.load()
    return native.Options(to_settings(options.validate(), native))
