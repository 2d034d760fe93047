"""The folders that a recovery writes: their state across an interruption, their locks and their removal."""
