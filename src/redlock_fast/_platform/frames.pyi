from typing import final

@final
class CallSite:
    def encloses_caller(self) -> bool: ...

def call_site() -> CallSite | None: ...
