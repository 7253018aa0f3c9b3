"""HTTP/1.1 as both APIs use it: connections and their limits, requests and responses."""
