"""The folders that a recovery writes: their state across an interruption, their locks and their removal.

Begin with `marker.py`, the record of a folder's state, which lets an interrupted recovery continue. `destination.py`
chooses and claims the folders, and `durable_writes.py` writes small files into them. `reservation.py` keeps other
programs from starting a server on a folder that is not right yet.

`temporary_copy.py` locks and removes the folder of a drill or an undo. `running_mark.py` shows other processes that a
recovery or a drill runs, and `lasting_place.py` recognises folders that are no place for production.
"""
