"""The errors that the backup package reports to users."""


class BackupError(Exception):
    """A backup or restore failed. Programs can act on ``code``, if it is set."""

    def __init__(self, message: str, code: str | None = None) -> None:
        super().__init__(message)
        self.code = code


class NoBackupError(BackupError):
    """The location is reachable but contains no backups."""

    def __init__(self, message: str) -> None:
        super().__init__(message, "no_backup")


class OutageError(BackupError):
    """The location did not respond, or reported a failure of its own. That may pass."""
