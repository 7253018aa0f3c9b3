"""The client's surroundings: event loops, threads, forks, gevent and signals."""
