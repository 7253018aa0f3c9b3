"""Files of keys for encrypted backups."""

from raftkv.backup.encryption import generate_key


def add_key(file):
    """Create ``file``, or rotate it as the manual does. Return its name."""
    new = file.with_suffix(".new")
    new.write_text(generate_key() + "\n" + (file.read_text() if file.exists() else ""))
    new.replace(file)
    return str(file)
