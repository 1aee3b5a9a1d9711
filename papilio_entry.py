"""What an installation offers to others: a backend to torch, the command ``papilio`` to people.

torch calls ``autoload`` at the end of its own import, in every process of the environment. This
module is therefore outside the package, and imports that only for a program that uses Papilio.
"""

import importlib
import importlib.metadata
import importlib.util
import os
import signal
import sys
import warnings
from typing import Any

_NOT_AVAILABLE = 'backend "papilio" is not available'
_EXIT_USAGE = 64
_EXIT_CANNOT_START = 69
_COMMANDS = {
    "run": ("papilio.run", "starts n ranks of a training script; one that fails stops nobody"),
    "invite": ("papilio.invite", "writes an invitation to a job that `run --start` has founded"),
    "revoke": ("papilio.revoke", "revokes an invitation and removes its machine from the job"),
    "unbind": ("papilio.unbind", "lets another machine use an invitation"),
    "pardon": ("papilio.pardon", "lifts a member's conviction"),
    "top": ("papilio.top", "live view of this host's jobs, one row per rank"),
    "scores": ("papilio.scores", "verifies a job's ledger and prints the members' scores"),
    "bittensor": (
        "papilio.integrations._bittensor.command",
        "proves a hotkey, or turns a ledger into weights",
    ),
    "doctor": ("papilio.doctor.__main__", "what is wrong with this machine, and what to do"),
    "bench": ("papilio.bench.__main__", "collectives measured, beside other backends"),
}
_WITHOUT_TORCH = ("bittensor", "invite", "scores", "top")
# With these, `papilio run` asks for hooks that must precede the script's init_process_group().
_LAUNCHER_VARIABLES = ("PAPILIO_BACKEND", "PAPILIO_STEPS", "PAPILIO_INVITATION")


def _create(dist_options: Any, pg_options: Any) -> Any:
    import papilio

    return papilio._create(dist_options, pg_options)


def register() -> None:
    """Makes "papilio" known to torch. Entry point of the group ``torch.distributed.backends``."""
    import torch.distributed as dist

    if "PAPILIO" not in dist.Backend._plugins:
        devices = ["cpu", "cuda"]
        dist.Backend.register_backend("papilio", _create, extended_api=True, devices=devices)


def autoload() -> None:
    """Entry point of the group ``torch.backends``. An exception here would end ``import torch``."""
    try:
        register()
        if any(map(os.environ.get, _LAUNCHER_VARIABLES)):
            import papilio  # noqa: F401
    except Exception as error:
        warnings.warn(f"{_NOT_AVAILABLE}: {error}", stacklevel=2)


def _usage() -> str:
    lines = [f"  {name:<11}{what}" for name, (_, what) in _COMMANDS.items()]
    return "\n".join(
        ["usage: papilio COMMAND ...", "", *lines, "", "papilio COMMAND --help says more"]
    )


def _torch_needed() -> str:
    try:
        needs = importlib.metadata.requires("papilio") or []
    except importlib.metadata.PackageNotFoundError:
        needs = []
    return next((need for need in needs if need.startswith("torch")), "torch")


def _skip_package_init() -> None:
    """Makes the modules of the package importable without its ``__init__``, which imports torch."""
    if "papilio" not in sys.modules and (spec := importlib.util.find_spec("papilio")):
        sys.modules["papilio"] = importlib.util.module_from_spec(spec)


def end_at_sigterm() -> None:
    """The kernel discards the signals for which process 1 of a container has no handler."""
    if os.getpid() == 1:
        signal.signal(signal.SIGTERM, lambda number, _: os._exit(128 + number))


def command() -> int:
    """``papilio COMMAND …``: the same as ``python -m papilio.run …`` and so on."""
    end_at_sigterm()
    word = sys.argv[1] if len(sys.argv) > 1 else ""
    if word in ("-h", "--help", "help"):
        print(_usage())
        return 0
    if word == "--version":
        print(f"papilio {importlib.metadata.version('papilio')}")
        return 0
    if word not in _COMMANDS:
        said = f"papilio: there is no command {word!r}\n\n" if word else ""
        print(said + _usage(), file=sys.stderr)
        return _EXIT_USAGE
    if word in _WITHOUT_TORCH:
        _skip_package_init()
    # What torch's import warns of comes as an error of our own.
    warnings.filterwarnings("ignore", message=_NOT_AVAILABLE)
    try:
        module = importlib.import_module(_COMMANDS[word][0])
    except ModuleNotFoundError as error:
        if error.name != "torch":
            raise
        print(
            f"papilio: there is no torch for {sys.executable}: "
            f"{sys.executable} -m pip install '{_torch_needed()}'",
            file=sys.stderr,
        )
        return _EXIT_CANNOT_START
    except ImportError as error:
        print(f"papilio: {error}", file=sys.stderr)
        return _EXIT_CANNOT_START
    return module.main(sys.argv[2:])
