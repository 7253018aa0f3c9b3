"""The limits that the members' volumes put on writes."""

from dataclasses import dataclass


@dataclass(slots=True)
class Limits:
    """What a leader's admission needs to know about space. Both values change at run time."""

    #: The quota in force, in logical bytes: the configured one, or less if a volume requires it.
    quota_bytes: int
    #: A volume has too little free space at the moment, so writes that need space must wait.
    is_short: bool = False
