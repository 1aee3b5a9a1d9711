"""The build backend: setuptools, and before it a look at what the build needs (PEP 517, PEP 660).

An isolated build gets from PyPI what is there (``get_requires_…``); what is not there is asked for
in one line, before anything is compiled.
"""

import os

import machine
import target_torch
from setuptools.build_meta import (  # noqa: F401
    build_editable,
    build_sdist,
    build_wheel,
    prepare_metadata_for_build_editable,
    prepare_metadata_for_build_wheel,
)


def get_requires_for_build_wheel(config_settings: dict | None = None) -> list[str]:
    if os.environ.get("PAPILIO_SKIP_CMAKE") == "1":
        return []
    if not target_torch.given():
        target_torch.find()
    machine.check()
    return machine.from_pypi()


get_requires_for_build_editable = get_requires_for_build_wheel


def get_requires_for_build_sdist(config_settings: dict | None = None) -> list[str]:
    return []
