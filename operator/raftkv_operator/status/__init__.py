"""Pure functions that compute a cluster's status, conditions and Events."""
