"""The reconcile loop (observe, plan, execute, report) and the process that runs it."""
