"""Loads the optional SDK, and reads its wallets and addresses."""

from types import ModuleType
from typing import Any

_INSTALL = "run `pip install 'bittensor>=11.3,<12'`"


def load() -> ModuleType:
    try:
        import bittensor
    except ImportError as error:
        raise ImportError(f"the Bittensor SDK does not load ({error}); {_INSTALL}") from error
    if not hasattr(bittensor, "SetWeights"):
        raise ImportError(f"this version of the Bittensor SDK has another interface; {_INSTALL}")
    return bittensor


def read_hotkey(wallet: str, hotkey: str, path: str) -> Any:
    """Returns the key pair, and never opens the coldkey. Raises ValueError."""
    sdk = load()
    try:
        return sdk.Wallet(wallet, hotkey, path).hotkey
    except (OSError, ValueError, sdk.sp_core.KeyfileError, sdk.sp_core.WrongPasswordError) as error:
        raise ValueError(
            f"cannot read the hotkey {hotkey!r} of the wallet {wallet!r} ({error}); check "
            "--wallet, --hotkey and --wallet-path"
        ) from None


def is_address(name: str) -> bool:
    try:
        load().sp_core.ss58_decode(name)
    except ValueError:
        return False
    return True
