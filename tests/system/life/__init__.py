"""The test of a system's whole life: tests/README.md#a-whole-life has an overview.

The model imports nothing of the product. `generator` turns a seed into `steps`. `situation` knows what the person has
chosen, and which steps are possible. `history` knows what clients were told, and judges a recovery.

`person`, `store_steps`, `switch_steps` and `recovery` take the steps in a `world` of machines, each with the
`application`. `changes` has the steps in which a running system changes, and waits for their `findings`.
`load` has the disasters during writes, and `settings` edits a machine's stores and keys. `desk_steps` connects and
checks an emergency `desk`. `attack_steps` lets an `intruder` use a site's keys, and recovers from that. `checks`
follows every step. `run` plays a life and shrinks it. `fixed` lists the lives of the tests, and `faults` the deliberate
faults that they must catch.

A `machine` is a set of namespaces, and each of the `stores` has its own. A machine's commands, and their children,
come from the `fork_server` of a build (`software`).
Unlike tests/support/forked.py, that server also runs released builds, and forks into any machine.

A seed fixes the steps, but not the timing. A failed life keeps its disks and the output of every command.
"""
