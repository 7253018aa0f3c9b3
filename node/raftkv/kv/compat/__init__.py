"""Code that only replays old logs. A first reader can skip it."""
