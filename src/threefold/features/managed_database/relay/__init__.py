"""Passes the source's changes to the copy's worker immediately, and its confirmations when two stores have them.

The worker then need not wait for the stores in each commit. Begin with server.py, which accepts the worker's connection
and passes on its queries until the stream starts. server.py then carries the stream, and says why its confirmations
are safe. server.py has the messages that both use.
"""
