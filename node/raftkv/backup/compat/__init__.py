"""Code that only the archives of earlier releases need. A first reader can skip it."""
