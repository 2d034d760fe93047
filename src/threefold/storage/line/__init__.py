"""Shares the uplink among the large creates of a process, so that what commits wait for goes first.

Begin with sharing.py, which decides when each create begins, and limits its rate while it runs. carrier.py describes
one such create, and lets a store's client name the connection that carries it. tcp_flows.py measures and limits these
connections. uplink.py derives their rates from the queue in front of the line, and remembers how fast each store was.
storage/stores/copy_order.py orders the copies of one object.

The log's entries do not pass through here: the appender limits them itself, and everything here yields to the queue
that they cause. Safety depends on nothing in this package, which only delays requests.
"""
