"""What the commands of several sections share. No module here defines a command."""
