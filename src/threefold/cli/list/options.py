"""The options and the help of `threefold list`."""

from threefold.cli.shared.options import (
    KeyOptions,
)


class ListOptions(KeyOptions, work="run:list_points"):
    """List the recovery points: the snapshots, and the range of the log after them.

    Reads only the stores, so it works when the primary is lost.

    [bold]Example:[/] threefold list --json | jq .log.end
    """
