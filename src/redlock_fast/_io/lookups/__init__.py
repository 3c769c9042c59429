"""Finds servers and logins in background threads: by DNS, Sentinel, Cluster and providers."""
