"""Runs the rounds of an asyncio client in its event loop."""
