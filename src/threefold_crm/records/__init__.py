"""Operations on all record types: create, change, search, attach files, merge, batch changes and undo."""
