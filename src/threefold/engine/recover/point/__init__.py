"""Finds the recovery point for a target in the stores, and says what that point cannot prove. It writes nothing."""
