"""Benchmarks against etcd on one machine, with the same disk, fsync and consistency.

- `systems` starts three members of RaftKV or etcd behind one interface;
- `application_client` is the Go program that sends the load, and `applications` runs it;
- `scenarios`, `failover` and `volumes` measure one round each, and `samples` collects the figures;
- `results` saves them, and `report` writes `docs/benchmarks.md` and the README's table from that.

Run them with `make bench`. These measure other things, and write no page:

    make bench BENCH_ARGS="--only python"       one scenario
    python -m benchmarks.large_requests         single requests over very many keys
    python -m benchmarks.fan_out                many watchers
    python -m benchmarks.churn                  100,000 clients that come and go; needs root
    python -m benchmarks.overload               up to ten times the capacity; needs root
    make cost COMMITS="A B"                     function calls of two commits; ignores other load
"""
