"""Benchmarks against etcd on one machine, with the same disk, fsync and consistency.

- `systems` starts three members of RaftKV or etcd behind one interface;
- `programs` runs the clients that send the load, and `slices` alternates between two of them;
- `commands` runs `raftkv` and etcd's tools, and `scaling` the features that etcd lacks;
- `scenarios` measures one round of two `contenders`, and `samples` collects the figures;
- `results` saves them, and `report` writes `docs/benchmarks.md` and the README's table from that,
  with a `plot` of the scenario `growth`.

Run them with `make bench`. These measure other things, and write no page:

    make bench BENCH_ARGS="--only python"       one scenario
    make bench BENCH_ARGS="--against HEAD"      the working tree against a commit, instead of etcd
    python -m benchmarks.large_requests         single requests over very many keys
    python -m benchmarks.fan_out                many watchers
    python -m benchmarks.churn                  100,000 clients that come and go; needs root
    python -m benchmarks.overload               up to ten times the capacity; needs root
    make cost COMMITS="A B"                     function calls of two commits; ignores other load
"""
