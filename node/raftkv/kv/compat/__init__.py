"""Code that only the logs and members of earlier releases need. A first reader can skip it."""
