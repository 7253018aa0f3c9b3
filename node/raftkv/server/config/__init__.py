"""What a node is configured with: flags, the file, and limits derived from the machine."""
