"""One server across its connections: its health, its reconnects and the deletes that it is owed."""
