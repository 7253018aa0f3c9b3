"""Benchmarks against etcd on one machine, with the same disk, fsync and consistency.

- `systems` starts three nodes of RaftKV or etcd behind one interface;
- `workloads` defines the requests, which `wrk` and `open_loop` send;
- `parts` lists what can be measured, and `samples` collects the measurements;
- `results` saves each part's results, from which `report` writes `docs/benchmarks.md`.

Run them with `make bench`. To add a system, implement `systems.System`; to add a workload, add a
row to `workloads.WORKLOADS`.
"""
