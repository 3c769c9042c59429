"""Log in with Microsoft Entra ID. This program needs the package redis-entraid.

`Redlock` takes its settings from your redis-py client, and shares that client's provider.
"""

import asyncio
import logging

import redis.asyncio
from redis_entraid.cred_provider import create_from_default_azure_credential

from redlock_fast.asyncio import Redlock

# azure-identity logs each call at the level INFO, which can be four times a second.
logging.getLogger("azure.identity").setLevel(logging.WARNING)


async def main():
    """Use one provider for the application's cache and for its locks."""
    # The client cannot log in while the provider hangs, so limit the provider's requests.
    provider = create_from_default_azure_credential(
        ("https://redis.azure.com/.default",),
        app_kwargs={"connection_timeout": 2, "read_timeout": 2, "retry_total": 0},  # seconds
    )
    server = {"host": "redis.example.org", "port": 6379, "ssl": True}
    cache = redis.asyncio.Redis(**server, credential_provider=provider)
    async with cache, Redlock(cache) as client, client.lock("lock:report"):
        ...  # the work


asyncio.run(main())
