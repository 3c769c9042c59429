"""The state of one socket: its dial, TLS, login and the commands in flight."""
