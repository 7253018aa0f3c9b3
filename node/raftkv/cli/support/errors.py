"""The errors that end a command, with their exit codes."""

import click


class CommandError(click.ClickException):
    """Error that ends the command with a message on standard error."""

    exit_code = 1


class AbsentError(CommandError):
    """The key, lease, lock or member does not exist."""

    exit_code = 3


class ConditionError(CommandError):
    """A condition failed, or another client holds the lock."""

    exit_code = 4
