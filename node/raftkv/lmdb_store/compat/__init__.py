"""Code that only the snapshots of earlier releases need. A first reader can skip it."""
