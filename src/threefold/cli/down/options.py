"""The options and the help of `threefold down`."""

from threefold.cli.shared.options import (
    CURRENT_FOLDER,
    HomeFolder,
    Options,
)


class DownOptions(Options, work="run:down"):
    """Stop all servers that `threefold up` runs for DIR, from another terminal.

    They stop in order, as with Ctrl-C, and no confirmed change is lost. Servers that are left from a killed `up` are
    stopped as well. The exit code is 0 even if nothing runs.

    [bold]Example:[/] threefold down crm
    """

    folder: HomeFolder = CURRENT_FOLDER
