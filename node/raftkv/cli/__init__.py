"""The `raftkv` command.

Each section of `raftkv --help` is a package, and `main` lists the module of each command. Run
`make reference` after you change a command.

A command imports only what it uses, so that it starts quickly. No `__init__` imports anything.
`startup` defers the modules that a short command rarely needs, and `Session.call` needs no asyncio.
"""
