"""The command ``threefold``: selects the verb's module, and turns errors into messages and exit codes.

Exit codes: 0 done, 1 failed, 2 usage, 3 refused for safety, 4 fenced, 130 interrupted. A traceback is printed only
with ``--debug`` or THREEFOLD_DEBUG=1, and in a server's log; otherwise an error is one message and a hint.

Each verb's folder has an ``options.py``, with a subclass of `Options` for each command. The help and the shell's
completion import only these modules; a command's work is imported when the command runs.
"""

from __future__ import annotations

import gc
import os
import re
import sys
import traceback
from collections.abc import Callable, Coroutine
from functools import partial
from importlib import import_module
from inspect import Signature, iscoroutinefunction
from pathlib import Path
from pkgutil import resolve_name
from typing import Annotated, Any, ClassVar, Final

import typer

from threefold.cli.shared.help import VerbCommand, VerbGroup
from threefold.cli.shared.invocation import invocation, use_settings, with_sudo_hint
from threefold.cli.shared.log_mode import LOG_MODE, log_mode
from threefold.cli.shared.options import Options
from threefold.cli.shared.past_folder import needs_the_present, refuse_past
from threefold.features.crm_plugin import installed_crm, required_crm
from threefold.kernel import local_files
from threefold.kernel.errors import BadInput, ThreefoldError, Unavailable
from threefold.kernel.installation import manual_folder
from threefold.kernel.process.process_image import unblock_stop_signals
from threefold.kernel.report import log_event

_EPILOG: Final = "Documentation: {manual}/README.md. Begin with: threefold {verb}"

# The help lists these verbs first, each in one line that needs no knowledge of Threefold.
_EVERYDAY: Final = {
    "init": "Set up the protection of your database and its files.",
    "up": "Start the protection.",
    "status": "See whether you are protected, and what to do.",
    "check": "Test the set-up: database, files, stores and keys.",
    "console": "Show the protection in a browser.",
    "alerts": "Choose where alerts go, and test them.",
    "drill": "Practise a recovery on a copy, and get a report.",
    "list": "See the moments that you can go back to.",
    "records": "Undo a wrong change, or bring back deleted records.",
    "files": "Find and bring back single files.",
    "recover": "Bring back the database and its files after a loss.",
    "down": "Stop the protection.",
}
_HEADINGS: Final = {
    "Everyday commands": " ".join(_EVERYDAY),
    "Maintenance": "snapshot verify prune store keys service upgrade cost eject",
    "Second site and disaster plan": "standby sentinel failover failback catch-up desk plan calls",
    "Single servers": "protect guard storage source",
    "The included CRM": "demo crm",
}
_VERBS: Final = {verb: heading for heading, verbs in _HEADINGS.items() for verb in verbs.split()}
_VERBS_OF_THE_CRM: Final = frozenset({"crm", "demo"})
# The verbs that must not take hidden objects for missing ones. `recover` looks for them itself.
_READERS_OF_COPIES: Final = frozenset({"list", "verify", "eject"})
# The verbs that have subcommands, with their help.
_GROUPS: Final = {
    "files": "Protect, list and restore the application's files.",
    "service": "Install, list and remove systemd services.",
    "upgrade": "Upgrade Threefold or the protected PostgreSQL.",
    "alerts": "Choose and test where alerts go; print the files for Prometheus and Grafana.",
    "source": "Keep a protected copy of a managed PostgreSQL.",
    "keys": "Export, split, rotate and verify the master key.",
    "storage": "Run the included storage server: S3 for a plain disk.",
    "store": "Scrub, repair, lock and replace the three stores; unhide objects after an attack.",
    "records": "Take back a wrong change or restore single records, and keep all newer work.",
    "drill": "Prove the recovery on an isolated copy, and keep signed reports.",
    "desk": "Connect and feed an emergency desk, which tells customers while the site is gone.",
    "plan": "Read the disaster plan and the incidents without the database, or serve them at the second site.",
    "calls": "Move telephone calls to the second contact centre, and back.",
    "crm": "Run and administer the included CRM.",
}


class _MailStays(Unavailable):
    """`crm mail-in` without the CRM. After any exit code but this one, a mail server would return the message."""

    exit_code: ClassVar[int] = 75


class _Threefold(VerbGroup):
    """The command itself."""

    def list_commands(self, ctx: Any) -> list[str]:
        """Order the verbs as `_HEADINGS` does. typer would put those with subcommands last."""
        return sorted(super().list_commands(ctx), key=list(_VERBS).index)


def make_app(verb: str = "") -> typer.Typer:
    """The command, with all verbs. With ``verb``, it has only that one, and starts faster."""
    app = typer.Typer(
        name="threefold",
        cls=_Threefold,
        help="Disaster recovery for PostgreSQL: each save is on two of three independent object stores "
        "before it is confirmed.",
        epilog=_EPILOG.format(manual=manual_folder(), verb="demo" if installed_crm() else "init --help"),
        no_args_is_help=True,
        pretty_exceptions_enable=False,
        add_completion=not verb,  # its options take 0.2 s to parse, for every verb
        context_settings={"help_option_names": ["-h", "--help"]},
    )
    app.callback(invoke_without_command=True)(_root)
    for name in [verb] if verb else [each for each in _VERBS if installed_crm() or each not in _VERBS_OF_THE_CRM]:
        listing: dict[str, Any] = {"rich_help_panel": _VERBS[name], "short_help": _EVERYDAY.get(name)}
        if name in _GROUPS:
            group = typer.Typer(no_args_is_help=True)
            for subcommand, options in commands_of(name).items():
                group.command(subcommand, cls=VerbCommand)(_callback(options, name, subcommand))
            app.add_typer(group, name=name, cls=VerbGroup, help=_GROUPS[name], **listing)
        else:
            app.command(name, cls=VerbCommand, **listing)(_callback(commands_of(name)[name], name))
    return app


def commands_of(verb: str) -> dict[str, type[Options]]:
    """A verb's commands by name, in the order of their definition.

    ``VerifyLogOptions`` is the command verify-log. The name of a class may begin with its verb: ``FilesRunOptions`` is
    `files run`.
    """
    return {
        re.sub(r"\B(?=[A-Z])", "-", name.removesuffix("Options")).lower().removeprefix(f"{verb}-"): each
        for name, each in vars(import_module(_options_module(verb))).items()
        if isinstance(each, type) and issubclass(each, Options) and each.work
    }


def _options_module(verb: str) -> str:
    """Name the module that has a verb's options. Raises BadInput for a verb of the CRM if that is not installed."""
    if verb not in _VERBS_OF_THE_CRM:
        return f"threefold.cli.{verb.replace('-', '_')}.options"
    try:
        return required_crm(f"`threefold {verb}`").verbs()[verb]
    except BadInput as missing:
        if "mail-in" in sys.argv:
            raise _MailStays(missing.message, hint=missing.hint) from None
        raise


def _callback(options: type[Options], verb: str, subcommand: str = "") -> Callable[..., None]:
    """The function from which typer reads a command's options and help. If the work is a coroutine, this runs it."""

    def command(**values: Any) -> None:
        given = options(**values)
        if config := _settings_file(values):
            use_settings(config, values.get("system"))
            if needs_the_present(verb, subcommand) and not values.get("stores_only"):  # those serve a recovery
                refuse_past(config)
        function = _import_work(options.work)
        if options.work.split(".")[2] in _READERS_OF_COPIES and iscoroutinefunction(function):
            function = partial(
                _import_work("threefold.cli.shared.hidden_objects:watching_for_an_attack"), partial(function, given)
            )
        if isinstance(work := function(given), Coroutine):
            from threefold.cli.shared.common import execute  # noqa: PLC0415 - the help does not need it

            execute(work, given.output)

    command.__doc__ = options.__doc__
    command.__signature__ = Signature(options.parameters())  # type: ignore[attr-defined]
    return command


def _settings_file(values: dict[str, Any]) -> Path | None:
    """Return the one settings file that a command's options name, if they do."""
    if values.get("config") and not values.get("all_systems"):
        return Path(values["config"])
    return Path(values["folder"], local_files.SETTINGS) if values.get("folder") else None


def _import_work(name: str) -> Any:
    """Modules live as long as the process, so the garbage collector need not scan them."""
    gc.disable()
    try:
        return resolve_name(name)
    finally:
        gc.freeze()
        gc.enable()


def _version(wanted: bool) -> None:
    if wanted:
        from threefold.kernel.version import version  # noqa: PLC0415 - the help does not need it

        typer.echo(f"threefold {version()}")
        raise typer.Exit


def _root(
    debug: Annotated[bool, typer.Option("--debug", help="Show tracebacks.", envvar="THREEFOLD_DEBUG")] = False,
    version: Annotated[
        bool, typer.Option("--version", help="Show the version.", callback=_version, is_eager=True)
    ] = False,
) -> None:
    del debug, version


_INTERRUPTED = 130
_Usage: type[Exception] = typer.BadParameter.__mro__[2]  # ClickException, which typer does not export


def run() -> None:
    """The console script."""
    arguments = sys.argv[1:]
    debug = "--debug" in arguments or os.environ.get("THREEFOLD_DEBUG", "") not in {"", "0"}
    verb = next((each for each in arguments if not each.startswith("-")), "")
    # The options before the verb, such as --help, are those of the whole command.
    only = verb in _VERBS and set(arguments[: arguments.index(verb)]) <= {"--debug"}
    with log_mode(arguments), invocation(for_person=not LOG_MODE.get() and "--json" not in arguments):
        sys.exit(_run(verb if only else "", debug=debug))


def _run(verb: str, *, debug: bool) -> int:
    try:
        app = make_app(verb)
        unblock_stop_signals()  # a child inherits the block of the console's job runner, or of `stop_signals_held`
        code = app(standalone_mode=False)
    except ThreefoldError as error:
        return _fail(error, with_traceback=debug)
    except (KeyboardInterrupt, typer.Abort):
        code = _INTERRUPTED
    except BrokenPipeError:  # the reader has closed the pipe: `threefold list | head`
        os.dup2(os.open(os.devnull, os.O_WRONLY), sys.stdout.fileno())
        return 1
    except _Usage as error:
        return _usage(error)
    except Exception as error:  # noqa: BLE001 - reported
        # A server's failure may not be repeatable.
        return _fail(_unexpected(error), with_traceback=debug or LOG_MODE.get())
    if code == _INTERRUPTED:  # typer returns this code for Ctrl-C during a command
        text = "interrupted: run the same command again to continue" if verb == "recover" else "interrupted"
        if LOG_MODE.get():
            log_event(text, level="warning")
        else:
            sys.stderr.write(f"\n{text}\n")
    return code if isinstance(code, int) else 0


def _unexpected(error: Exception) -> ThreefoldError:
    if isinstance(error, PermissionError) and error.filename:
        return ThreefoldError(f"cannot use {error.filename}: permission denied", hint="check its owner and mode")
    hint = "run the command again with THREEFOLD_DEBUG=1, and report the traceback"
    return ThreefoldError(f"unexpected error: {type(error).__name__}: {error}", hint=hint)


def _fail(error: ThreefoldError, *, with_traceback: bool = False) -> int:
    """Print the error, and return its exit code. The traceback is that of the exception being handled."""
    if with_traceback and LOG_MODE.get():
        log_event("uncaught exception", level="error", exc_info=True)
    elif with_traceback:
        traceback.print_exc()
    Options(as_json="--json" in sys.argv[1:]).output.error(with_sudo_hint(error, sys.argv[1:]))
    return error.exit_code


def _usage(error: Exception) -> int:
    context = getattr(error, "ctx", None)
    if type(error).__name__ == "NoArgsIsHelpError" and context is not None:
        typer.echo(context.get_help())
        return 2
    message = str(getattr(error, "format_message", error.__str__)()).strip().rstrip(".")
    path = context.command_path if context is not None else "threefold"
    return _fail(BadInput(f"{message[:1].lower()}{message[1:]}", hint=f"see {path} --help"))
