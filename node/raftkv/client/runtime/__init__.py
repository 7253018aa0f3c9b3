"""The client's surroundings: event loops, the background thread, forks, gevent and signals."""
