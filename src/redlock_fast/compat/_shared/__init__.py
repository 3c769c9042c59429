"""Code shared by several drop-ins."""
