"""Runs once in the fork server (fork_server.py): imports the modules that the tests' processes use most often."""

import gc
from importlib import import_module
from pkgutil import walk_packages

from tests.support import forked, key_derivation, page_caches
from threefold import cli
from threefold.kernel.version import version
from threefold_crm import commands

gc.disable()
page_caches.install()
for each in (
    *walk_packages(cli.__path__, "threefold.cli."),
    *walk_packages(commands.__path__, "threefold_crm.commands."),
):
    import_module(each.name)
for module in (
    "threefold.features.console.jobs.runner",
    "threefold.host.up.up_watcher",
    "threefold.storage.server.server_process",
    "uvicorn",
    "uvloop",
):
    import_module(module)
key_derivation.install()
forked.install()
version()  # asks git once
gc.freeze()  # otherwise the first full collection in each process copies all memory pages
gc.enable()
