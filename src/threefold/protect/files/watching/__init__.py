"""Notices which paths of a set have changed.

observer.py stamps each change with a WAL position. Its events come from event_watch.py, which uses inotify
(inotify_watches.py) or fanotify (fanotify.py).
"""
