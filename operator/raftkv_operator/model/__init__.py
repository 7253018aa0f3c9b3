"""The custom resource's types, object names, and the observed state of a cluster."""
