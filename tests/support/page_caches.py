"""Saves the web servers of a test run from analysing the same routes and compiling the same templates again.

That takes seconds for each start of the CRM. Commands in a new interpreter use no such cache.
"""

from __future__ import annotations

import copy
import hashlib
import os
from functools import lru_cache
from typing import Any

from fastapi import routing
from fastapi.dependencies.models import Dependant
from fastapi.dependencies.utils import get_dependant
from jinja2 import Environment, FileSystemBytecodeCache, FileSystemLoader

from tests.support.key_derivation import RUN_FOLDER
from threefold.ui.web import assets

_analysed = lru_cache(maxsize=2048)(get_dependant)


def _cached_dependant(**route: Any) -> Dependant:
    """Return the parameters of a route as a copy, because FastAPI adds the dependencies of its routers to them."""
    dependant = copy.copy(_analysed(**route))
    dependant.dependencies = list(dependant.dependencies)
    return dependant


def _caching_environment(*, loader: FileSystemLoader, **options: Any) -> Environment:
    """Give each application its own cache, because its filters affect how a shared template is compiled."""
    application = hashlib.sha256(repr(loader.searchpath).encode()).hexdigest()
    folder = os.environ.get(RUN_FOLDER)
    cache = FileSystemBytecodeCache(folder, f"{application}-%s") if folder else None
    return Environment(loader=loader, bytecode_cache=cache, **options)


def install() -> None:
    """Call this before the pages are imported. It does nothing outside pytest, for example in a benchmark."""
    if RUN_FOLDER in os.environ:
        routing.get_dependant = _cached_dependant
        assets.Environment = _caching_environment
