"""The folders that a recovery writes: their state across an interruption, their locks and their removal.

Begin with `destination.py`, which chooses and claims the folders, and keeps the marker file that lets an interrupted
recovery continue. `reservation.py` keeps other programs from starting a server on a folder that is not right yet.
`temporary_copy.py` locks and removes the folder of a drill or an undo. `running_mark.py` shows other processes that a
recovery or a drill runs, and `lasting_place.py` recognises folders that are no place for production.
"""
