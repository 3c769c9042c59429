"""The commands of `redlock-fast`, a module each. Each has

    arguments(parser)       adds what it takes, besides the servers
    main(options) -> int    does its work, and returns the exit status, as `statuses` has them

`redlock_fast.__main__` imports them all, so `main` itself imports what is slow to import.
"""
