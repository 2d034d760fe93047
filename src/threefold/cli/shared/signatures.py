"""Imports the modules of the commands for their help texts only, without their dependencies.

The help needs only a command's signature and docstring. Importing its dependencies (database clients, storage clients,
web frameworks) takes seconds of processor time. Within `signatures_only`, these imports return placeholders. If the
command line turns out to run a command, `WorkRequestedError` is raised, and the caller starts again with real imports.
On exit, `signatures_only` removes all modules imported within it from sys.modules, so that no placeholder remains.
"""

from __future__ import annotations

import sys
from collections.abc import Iterator, MutableSequence
from contextlib import contextmanager
from importlib.machinery import ModuleSpec
from types import ModuleType
from typing import Any, Final

_PACKAGE: Final = "threefold"
_IMPORTED: Final = ("threefold.cli", "threefold.kernel", "threefold.kernel.errors")
_REPLACED_LIBRARIES: Final = frozenset(
    {"asyncio", "fastapi", "psycopg", "rich"}
)  # imported directly by the modules of the commands


class WorkRequestedError(Exception):
    """The command line runs a command, and does not only show help."""


@contextmanager
def signatures_only() -> Iterator[None]:
    before = set(sys.modules)
    finder = _PlaceholderFinder()
    sys.meta_path.insert(0, finder)
    try:
        yield
    finally:
        sys.meta_path.remove(finder)
        for name in set(sys.modules) - before:
            if finder.replaces(name) or name.startswith(f"{_PACKAGE}."):
                _remove_module(name)


def are_signatures_only() -> bool:
    """Whether the modules of the commands are currently imported without their dependencies."""
    return any(isinstance(each, _PlaceholderFinder) for each in sys.meta_path)


def _remove_module(name: str) -> None:
    del sys.modules[name]
    parent, _, child = name.rpartition(".")
    if parent in sys.modules:
        vars(sys.modules[parent]).pop(child, None)  # otherwise `from parent import child` would still find it


class _Placeholder:
    """Replaces a class, function or constant at the top level of a module."""

    def __init__(self, *_: Any, **__: Any) -> None:
        pass

    def __getattr__(self, name: str) -> Any:
        if name.startswith("__"):
            raise AttributeError(name)
        return _Placeholder()

    def __call__(self, *_: Any, **__: Any) -> Any:
        return _Placeholder()

    def __getitem__(self, _: Any) -> Any:
        return _Placeholder()

    def __iter__(self) -> Iterator[Any]:
        return iter(())

    def __or__(self, _: Any) -> Any:
        return _Placeholder()

    __ror__ = __or__

    def __mro_entries__(self, _: Any) -> tuple[type, ...]:
        return ()


class _PlaceholderModule(ModuleType):
    __path__: MutableSequence[str] = []  # noqa: RUF012 - a package without files

    def __getattr__(self, name: str) -> Any:
        if name.startswith("__"):
            raise AttributeError(name)
        return _Placeholder()


class _PlaceholderFinder:
    """Finds and loads placeholder modules."""

    @staticmethod
    def replaces(name: str) -> bool:
        top = name.partition(".")[0]
        own = top == _PACKAGE and name not in _IMPORTED and not name.startswith("threefold.cli.")
        return own or top in _REPLACED_LIBRARIES

    def find_spec(self, fullname: str, path: Any, target: ModuleType | None = None) -> ModuleSpec | None:
        del path, target
        loader: Any = self
        return ModuleSpec(fullname, loader, is_package=True) if self.replaces(fullname) else None

    def create_module(self, spec: ModuleSpec) -> ModuleType:
        return _PlaceholderModule(spec.name)

    def exec_module(self, module: ModuleType) -> None:
        pass
