"""The `raftkv` command.

Each section of `raftkv --help` is a package, and `main` lists the module of each command. Run
`make reference` after you change a command.

A command imports only what it uses, so that it starts quickly. No `__init__` imports anything.
"""
