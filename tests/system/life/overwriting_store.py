"""Runs `threefold storage serve` as a store that ignores If-None-Match, as Ceph does in a versioned bucket."""

import runpy

from threefold.storage.server import s3

if __name__ == "__main__":
    s3.put_condition = lambda _: s3.Precondition()
    runpy.run_module("threefold", run_name="__main__")
