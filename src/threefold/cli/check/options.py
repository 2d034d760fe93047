"""The options and the help of `threefold check`."""

from threefold.cli.shared.options import (
    SystemOptions,
    Verbose,
)


class CheckOptions(SystemOptions, work="run:check"):
    """Check that the primary, the files, the three stores and the keys are ready for protection.

    This runs all checks now; the running system repeats them on schedule. To accept a finding, add its id to the
    setting `accept`. --verbose also lists the checks that have passed.

    Each store is tested with concurrent creates of the same object: a store where two writers succeed is refused. If
    retention locks are configured, a small locked object is written, which these credentials must not be able to
    delete. Nothing on the primary is changed; the required changes are printed as commands. Exit code 3 if a
    requirement is not met, or another finding is critical.

    [bold]Example:[/] threefold check --config threefold.toml
    """

    verbose: Verbose = False
