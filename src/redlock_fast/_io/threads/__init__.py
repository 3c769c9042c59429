"""Runs the rounds of a sync client in its callers' threads or greenlets."""
