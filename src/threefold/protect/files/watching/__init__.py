"""Notices which paths of a set have changed.

observer.py stamps each change with a WAL position. Its events come from watch.py, which uses inotify
(folder_watches.py, folder_watches.py) or fanotify (marks.py).
"""
