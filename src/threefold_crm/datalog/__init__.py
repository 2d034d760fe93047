"""The data log, in which database triggers record every change, and the code that reads it."""
