"""Prints the two ratios that a slow change is most likely to harm, in about three minutes: `python -m bench.quick`.

`make test-all` ends with it. The sizes are small, so compare the ratios with earlier runs of this command only. No
ratio makes it fail, because they depend on the machine's load.
"""

from __future__ import annotations

import sys

from bench import commit, distance, replay
from bench.rig import Rig
from threefold.kernel.errors import NotFound

_LOG_MB = 600  # long enough for a replay that begins while the log is fetched
_CLIENTS, _ROUNDS, _SECONDS = 32, 2, 4


def main() -> None:
    print("measuring a recovery and commits; higher ratios are better", flush=True)
    try:
        found = replay.compare(None, _LOG_MB, _ROUNDS, near_only=True)
    except NotFound as error:
        sys.exit(f"error: {error.message}\nhint: {error.hint}")
    ratio = found.seconds["tuned"] / found.seconds["threefold"]
    print(f"recovery with {_LOG_MB} MB of log, against {found.peer} in a local folder, replay tuned: {ratio:.2f}")
    with Rig() as rig:
        commit.prepare(rig)
        for where, compare in (("on this machine", commit.compare), ("20 ms away", distance.compare)):
            runs = compare(rig, _CLIENTS, _ROUNDS, _SECONDS)
            ratio = runs["ours"]["tps"] / runs["receivers"]["tps"]
            print(f"commits, {_CLIENTS} clients, stores {where}, against pg_receivewal: {ratio:.2f}", flush=True)


if __name__ == "__main__":
    main()
