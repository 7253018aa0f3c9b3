"""Snapshots, and the two ways in which a follower that is far behind catches up."""
