"""Connections to other machines, whatever they carry.

http_client.py sends the requests for which no commit waits. tls.py and tcp.py are the layers below it. event_loop.py
resolves names with resolver.py, so that a silent DNS server blocks nothing else, and racing.py tries their addresses
side by side. deadline.py and rate_limit.py limit the time and the rate of a transfer.
"""
