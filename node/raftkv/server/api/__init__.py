"""The client API, independent of protocol: operations, watches, errors and limits."""
