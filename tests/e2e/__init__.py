"""End-to-end tests on a real Kubernetes. `python -m tests.e2e --list` lists the scenarios."""
