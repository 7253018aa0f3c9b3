"""The client's core: what to send, what a response means, and when and where to try again.

Like the node's core, it does no I/O and reads no clock. `raftkv.client.transport` executes it.
"""
