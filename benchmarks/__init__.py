"""Benchmarks against etcd on one machine, with the same disk, fsync and consistency.

- `systems` starts three members of RaftKV or etcd behind one interface;
- `application_client` is the Go program that sends the load, and `applications` runs it;
- `scenarios`, `failover` and `volumes` measure one round each, and `samples` collects the figures;
- `results` saves them, and `report` writes `docs/benchmarks.md` and the README's table from that.

Run them with `make bench`. `cost`, `fan_out` and `large_requests` are separate commands.
"""
