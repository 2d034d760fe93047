"""The `kind` of an error is a JSON field, so it must survive when its class is renamed."""

import pkgutil
from importlib import import_module

import threefold
from threefold.kernel.errors import ThreefoldError

RELEASED = """
BadCredentials BadInput BadProof Conflict Damaged DiskFull Fenced Forbidden ForeignCopy Gone Invalid Lost Misdirected
NoNextFile NotSaved NotThere OtherKey ReadOnly Refused ReplacedError SlotInUse Stale ThreefoldError TooLarge TooMany
Unauthenticated Unavailable UnknownDevice UnsuitedOpener Vanished WrongOpener
"""


def _kinds(error: type[ThreefoldError]) -> set[str]:
    return {error.kind}.union(*map(_kinds, error.__subclasses__()))


def test_released_error_kinds_still_exist() -> None:
    for module in pkgutil.walk_packages(threefold.__path__, "threefold."):
        if not module.name.endswith("__main__"):
            import_module(module.name)
    assert set(RELEASED.split()) - _kinds(ThreefoldError) == set()
