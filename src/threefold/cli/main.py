"""The command ``threefold``: selects the verb's module, and turns errors into messages and exit codes.

Exit codes: 0 done, 1 failed, 2 usage, 3 refused for safety, 4 fenced, 130 interrupted. A traceback is printed only
with ``--debug`` or THREEFOLD_DEBUG=1, and in a server's log; otherwise an error is one message and a hint.

To start fast, only the module of the called verb is imported. Help imports signatures alone (`signatures_only`), and
the list of verbs reads each summary from the docstring in the verb's compiled module.
"""

from __future__ import annotations

import gc
import os
import sys
import traceback
from contextlib import nullcontext
from importlib import import_module
from importlib.util import find_spec
from types import CodeType
from typing import TYPE_CHECKING, Annotated, Any, Final

import typer

from threefold import __version__
from threefold.cli.shared.help import VerbCommand, VerbGroup
from threefold.cli.shared.log_mode import LOG_MODE, log_mode
from threefold.cli.shared.signatures import WorkRequestedError, signatures_only
from threefold.kernel.errors import BadInput, ThreefoldError

if TYPE_CHECKING:
    from logging import Logger

    from threefold.cli.shared.output import Output

_EPILOG = "Documentation: docs/tutorial/first-evening.md. Begin with: threefold demo"

_START, _EVERY_DAY, _DISASTER = "Begin", "Every day", "Disaster"
# verb: (module, function or group, heading in --help)
_VERBS: Final = {
    "demo": ("demo.run", "demo", _START),
    "init": ("init.run", "init", _START),
    "up": ("up.run", "up", _START),
    "down": ("down.run", "down", _START),
    "check": ("check.run", "check", _EVERY_DAY),
    "protect": ("protect.run", "protect", _EVERY_DAY),
    "status": ("status.run", "status", _EVERY_DAY),
    "snapshot": ("snapshot.run", "snapshot", _EVERY_DAY),
    "prune": ("prune.run", "prune", _EVERY_DAY),
    "drill": ("drill.command", "app", _EVERY_DAY),
    "cost": ("cost.run", "cost", _EVERY_DAY),
    "sentinel": ("sentinel.run", "sentinel", _EVERY_DAY),
    "service": ("service.run", "app", _EVERY_DAY),
    "upgrade": ("upgrade.run", "app", _EVERY_DAY),
    "alerts": ("alerts.run", "app", _EVERY_DAY),
    "source": ("source.run", "app", _EVERY_DAY),
    "keys": ("keys.run", "app", _EVERY_DAY),
    "storage": ("storage.run", "app", _EVERY_DAY),
    "store": ("store.run", "app", _EVERY_DAY),
    "crm": ("crm.run", "app", _EVERY_DAY),
    "plan": ("plan.run", "app", _DISASTER),
    "calls": ("calls.run", "app", _DISASTER),
    "records": ("records.run", "app", _DISASTER),
    "list": ("list.run", "list_points", _DISASTER),
    "failover": ("failover.run", "failover", _DISASTER),
    "failback": ("failback.run", "failback", _DISASTER),
    "standby": ("standby.run", "standby", _DISASTER),
    "recover": ("recover.run", "recover", _DISASTER),
    "verify": ("verify.run", "verify", _DISASTER),
    "eject": ("eject.run", "eject", _DISASTER),
}
_GROUPS: Final = {
    "service": "Install, list and remove systemd services.",
    "upgrade": "Upgrade Threefold or the protected PostgreSQL.",
    "alerts": "Test e-mail and webhook; print the rules for Prometheus and the dashboard for Grafana.",
    "source": "Keep a protected copy of a managed PostgreSQL.",
    "keys": "Export, split, rotate and verify the master key.",
    "storage": "Run the included storage server: S3 for a plain disk.",
    "store": "Scrub, repair, lock and replace the three stores.",
    "records": "Take back a wrong change or restore single records, and keep all newer work.",
    "drill": "Prove the recovery on an isolated copy, and keep signed reports.",
    "plan": "Read the disaster plan and the incidents without the database, or serve them at the second site.",
    "calls": "Move telephone calls to the second contact centre, and back.",
    "crm": "Run and administer the included CRM.",
}


def make_app(verb: str | None = None) -> typer.Typer:
    """The command, with all verbs. With ``verb`` only that one is imported: the others are names with a summary."""
    app = typer.Typer(
        name="threefold",
        cls=VerbGroup,
        help="Disaster recovery for PostgreSQL: every committed change is on two of three independent object stores "
        "before the commit is confirmed.",
        epilog=_EPILOG,
        no_args_is_help=True,
        pretty_exceptions_enable=False,
        add_completion=not verb,  # its options take 0.2 s to parse, for every verb
        context_settings={"help_option_names": ["-h", "--help"]},
    )
    app.callback(invoke_without_command=True)(_root)
    for name, (module, member, panel) in _VERBS.items():
        if verb not in {None, name}:
            text = _GROUPS.get(name) or _docstring(module, member)
            app.command(name, cls=VerbCommand, rich_help_panel=panel, help=text)(_not_imported)
            continue
        found = getattr(import_module(f"threefold.cli.{module}"), member)
        if isinstance(found, typer.Typer):
            for command in found.registered_commands:
                command.cls = VerbCommand
            app.add_typer(found, name=name, cls=VerbGroup, rich_help_panel=panel, help=_GROUPS[name])
        else:
            app.command(name, cls=VerbCommand, rich_help_panel=panel)(found)
    return app


def _not_imported() -> None:
    raise WorkRequestedError


def _docstring(module: str, function: str) -> str:
    """Read a function's docstring without importing its module. Empty if Python runs without docstrings (-OO)."""
    name = f"threefold.cli.{module}"
    loader: Any = getattr(find_spec(name), "loader", None)
    for constant in loader.get_code(name).co_consts:
        if isinstance(constant, CodeType) and constant.co_name == function:
            return next((text for text in constant.co_consts[:1] if isinstance(text, str)), "")
    return ""


def _version(wanted: bool) -> None:
    if wanted:
        typer.echo(f"threefold {__version__}")
        raise typer.Exit


def _root(
    debug: Annotated[bool, typer.Option("--debug", help="Show tracebacks.", envvar="THREEFOLD_DEBUG")] = False,
    version: Annotated[
        bool, typer.Option("--version", help="Show the version.", callback=_version, is_eager=True)
    ] = False,
) -> None:
    del debug, version


_Usage: type[Exception] = typer.BadParameter.__mro__[2]  # ClickException, which typer does not export

_COMPLETION: Final = "_THREEFOLD_COMPLETE"  # set by the shell that asks for completions


def run() -> None:
    """The console script."""
    arguments = sys.argv[1:]
    debug = "--debug" in arguments or os.environ.get("THREEFOLD_DEBUG", "") not in {"", "0"}
    verb = next((each for each in arguments if not each.startswith("-")), None)
    known = verb if verb in _VERBS else None
    if _COMPLETION in os.environ:
        sys.exit(_run(None, debug=debug))
    for_help = known is None or not {"-h", "--help"}.isdisjoint(arguments)
    try:
        with log_mode(arguments):
            sys.exit(_run(known or "", debug=debug, for_help=for_help))
    except WorkRequestedError:  # `--reason --help`: the word was an option's value
        sys.exit(_run(known, debug=debug))


def _load(verb: str | None) -> typer.Typer:
    """Import the verb. Modules live as long as the process, so the garbage collector need not scan them."""
    gc.disable()
    try:
        return make_app(verb)
    finally:
        gc.freeze()
        gc.enable()


def _run(verb: str | None, *, debug: bool, for_help: bool = False) -> int:
    try:
        with signatures_only() if for_help else nullcontext():
            code = _load(verb)(standalone_mode=False)
    except WorkRequestedError:
        raise
    except ThreefoldError as error:
        if debug:
            _print_traceback()
        _output().error(error)
        return error.exit_code
    except (KeyboardInterrupt, typer.Abort):
        if LOG_MODE.get():
            _logger().warning("interrupted")
        else:
            sys.stderr.write("\ninterrupted\n")
        return 130
    except BrokenPipeError:
        os.dup2(
            os.open(os.devnull, os.O_WRONLY), sys.stdout.fileno()
        )  # the reader has closed the pipe: `threefold list | head`
        return 1
    except Exception as error:
        if isinstance(error, _Usage):
            return _usage(error)
        if for_help:  # the verb's module does not load with placeholders: retry with real imports
            raise WorkRequestedError from error
        if debug or LOG_MODE.get():  # a server's failure may not be repeatable
            _print_traceback()
        _output().error(
            ThreefoldError(
                f"unexpected error: {type(error).__name__}: {error}",
                hint="run the command again with THREEFOLD_DEBUG=1, and report the traceback",
            )
        )
        return 1
    return code if isinstance(code, int) else 0


def _print_traceback() -> None:
    if LOG_MODE.get():
        _logger().error("uncaught exception", exc_info=sys.exception())
    else:
        traceback.print_exc()


def _logger() -> Logger:
    import logging  # noqa: PLC0415 - help does not need it

    return logging.getLogger("threefold")


def _output() -> Output:
    from threefold.cli.shared.output import Output  # noqa: PLC0415 - slow to import, and help does not need it

    return Output(as_json="--json" in sys.argv[1:])


def _usage(error: Exception) -> int:
    context = getattr(error, "ctx", None)
    if type(error).__name__ == "NoArgsIsHelpError" and context is not None:
        typer.echo(context.get_help())
        return 2
    message = str(getattr(error, "format_message", error.__str__)()).strip().rstrip(".")
    path = context.command_path if context is not None else "threefold"
    _output().error(BadInput(f"{message[:1].lower()}{message[1:]}", hint=f"see {path} --help"))
    return 2
