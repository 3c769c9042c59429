"""What only the drop-ins for one server share: those for redis-py and python-redis-lock."""
