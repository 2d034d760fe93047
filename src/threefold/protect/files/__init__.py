"""The application's files on a host: the agent that stores them, and their restore (docs/explanation/files.md).

A *set* is a folder, a file or a bucket from ``[[files]]``. Its paths are relative bytes, and b"" is its root. The
stores hold a *journal* for each set, whose *entries* have new *versions* of paths. A *run* is the time in which one
writer appends to that journal. A *line* is a part of the log together with a timeline, and its *branch* has the
versions that belong to it (storage/files/choice.py).

Read `storing` first, which is the agent. `watching` tells it what has changed, and it reads the files with `sources`.
`reporting` says what is not protected, and `rows` which files the database refers to. `restoring` brings a set back,
and `late_restore` does that while the application already runs.
"""
