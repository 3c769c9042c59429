import _socket
from collections import deque
from typing import final

from redlock_fast._io.lookups.subscription import Notice

@final
class Inbox:
    notices: deque[Notice]
    sockets: dict[object, _socket.socket]
    def __new__(cls) -> Inbox: ...
    def has_input(self) -> bool | None: ...
    def take(self) -> tuple[Notice, ...]: ...
