"""Keeps the names working by which installed units and running processes start a module that has moved.

An upgrade replaces the files below units and processes of an earlier release, which go on running ``python -m NAME``.
New units use the same names, so that they also start after a return to that release.
"""

from __future__ import annotations

from importlib.machinery import ModuleSpec, SourceFileLoader

# Each start of Threefold imports this module, so it loads no library.
PROGRAMS = {
    "threefold.service.backoff": "threefold.host.systemd.backoff",
    "threefold.service.local_store": "threefold.host.systemd.local_store",
    "threefold.service.trial": "threefold.host.systemd.trial",
    "threefold.supervisor.watcher": "threefold.host.up.up_watcher",
    "threefold.console.jobs.runner": "threefold.features.console.jobs.runner",
    "threefold.operations.monitoring.phone_sender": "threefold.health.alerts.phone_sender",
}


class FormerNames:
    """A finder for `sys.meta_path` that gives a former name the present file, and an empty package for each parent."""

    @staticmethod
    def find_spec(name: str, _path: object = None, _target: object = None) -> ModuleSpec | None:
        """Return how the module of a former name is loaded, or None for any other name."""
        if name in PROGRAMS:
            site_packages = __file__.rsplit("/", 2)[0]
            file = f"{site_packages}/{PROGRAMS[name].replace('.', '/')}.py"
            return ModuleSpec(name, SourceFileLoader(name, file), origin=file)
        if any(program.startswith(f"{name}.") for program in PROGRAMS):
            return ModuleSpec(name, None, is_package=True)
        return None
