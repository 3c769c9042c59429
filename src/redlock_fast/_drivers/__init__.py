"""Run plans, in threads or in tasks, and do the background work of a client."""
