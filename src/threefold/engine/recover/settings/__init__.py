"""Gives the recovered server the old server's settings and access rules, adapted to this machine and to its role."""
