"""The differential test of recovery: docs/explanation/testing.md#differential-test-of-recovery has the method.

`generator` turns a seed into a `history`. `administrator` performs its steps on a `site` and records the `state` at
each mark. `trials` recovers after the disaster and compares, with the ways of `starts`. `run` connects them.
"""
