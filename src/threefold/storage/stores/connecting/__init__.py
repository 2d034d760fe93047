"""One policy for opening connections to stores, for all processes of a machine. docs/explanation/connecting.md has it.

Begin with connection_policy.py, which decides when a process may make an attempt. caller.py says what kind of process
this is. dialer.py follows the policy, shares the attempts among the processes, and opens the socket for the clients of
SFTP and HTTP. lookup_timer.py allows for the lookups that obstore makes by itself.
"""
