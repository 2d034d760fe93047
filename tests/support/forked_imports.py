"""Runs once in the fork server (forked.py): imports the modules that the tests' processes use most often."""

import gc
from importlib import import_module

_COMMANDS = """check crm eject failover keys list_points protect records recover sentinel snapshot standby status store
    verify"""

gc.disable()
for command in _COMMANDS.split():
    import_module(f"threefold.cli.{command}")
for module in (
    "tests.support.forked",
    "threefold.cli.main",
    "threefold.storage.server.serve",
    "pkgutil",
    "uvicorn",
    "uvloop",
):
    import_module(module)
import_module("tests.support.key_derivation").install()
gc.freeze()  # otherwise the first full collection in each process copies all memory pages
gc.enable()
