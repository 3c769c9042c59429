"""What only the drop-ins for Redlock share: redlock-py, redlock, pottery and aioredlock."""
