from typing import Self, final

from typing_extensions import disjoint_base

from redlock_fast._protocol.master import Master

@disjoint_base
class Watch:
    def __new__(cls, master: Master) -> Self: ...

@final
class AddressWatch(Watch): ...

@final
class SlotsWatch(Watch): ...

@final
class LoginWatch(Watch): ...
