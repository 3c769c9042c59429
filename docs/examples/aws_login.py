"""Log in to ElastiCache with AWS IAM. This program needs the package boto3.

ElastiCache takes a presigned request as the password. For a serverless cache, add
`ResourceType="ServerlessCache"` to the query in `sign`.
"""

import time
from urllib.parse import urlencode

import boto3
import botocore.session
from botocore.auth import SigV4QueryAuth
from botocore.awsrequest import AWSRequest
from botocore.config import Config

from redlock_fast import Redlock


class IamLogin:
    """A credential provider for one user of one cache."""

    def __init__(self, cache, user):
        core = botocore.session.get_session()
        # The client cannot log in while this provider hangs, so limit its requests to STS.
        limits = Config(connect_timeout=2, read_timeout=2, retries={"total_max_attempts": 1})
        core.set_default_client_config(limits)
        self.cache, self.user, self.session = cache, user, boto3.Session(botocore_session=core)
        self.token, self.renew_at = None, 0

    def get_credentials(self):
        """Return the user and an access token, which is reused for five minutes."""
        if time.time() >= self.renew_at:
            self.token = self.sign()
            self.renew_at = time.time() + 300  # a token is valid for 900 s
        return self.user, self.token

    def sign(self):
        """Return a new access token."""
        query = urlencode({"Action": "connect", "User": self.user})
        request = AWSRequest("GET", f"https://{self.cache}/?{query}")
        keys = self.session.get_credentials().get_frozen_credentials()
        SigV4QueryAuth(keys, "elasticache", self.session.region_name, 900).add_auth(request)
        return request.url.removeprefix("https://")


server = {"host": "redis.example.org", "port": 6379, "ssl": True}
client = Redlock(server | {"credential_provider": IamLogin("my-cache", "app")})
with client, client.lock("lock:report"):
    ...  # the work
