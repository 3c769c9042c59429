"""Network I/O: the reactor, the thread and asyncio runners, DNS and discovery."""
