"""The differential test of files: tests/README.md#differential-test-of-files has an overview.

`history` turns a seed into steps. `administrator` performs them on a `site`, in the application's `folders`, and marks
moments: it records the tree and what `threefold status` says. `run` then destroys the site and recovers the moments.
`oracle` has the rules by which a recovery is right or wrong.

The steps write, replace and delete files; rename folders, and swap them or the root for prepared ones; make symbolic
and hard links; move a folder away and leave a link; unmount, cover and remount volumes; follow the hints of `status`
about `accept` and `follow`; and prune. The agent runs during a change, or is stopped or killed before it. Moments are
marked after each step, and while the agent is down.

`threefold files restore --at` recovers every moment. `threefold recover` recovers every sixth, and the end of the log.
Names, kinds, contents and the targets of links are compared; owners, modes and times are not.

A seed fixes the steps but not the timing. The mounts need root.
"""
