"""Writes the files of a snapshot into the recovery's folders."""
