"""The commands of `redlock-fast`. Each is a module or package that defines

    arguments(parser)       adds the command's arguments, except those for the servers
    main(options) -> int    runs the command, and returns an exit status from `exit_codes`

`redlock_fast.__main__` imports every command, so slow imports belong inside `main`.
"""
