"""All components on one machine: the folder that `threefold init` creates, and the processes that `threefold up` runs.

They use the same code and protocols as with three cloud providers. Each one is a separate process, so that each can be
killed on its own.
"""
