"""The generated page shows losses as clearly as wins, lists faults first, and flags busy runs."""

from pathlib import Path
from xml.etree import ElementTree as ET

from benchmarks import ceiling, closed_loop, failover, plots, results, volumes
from benchmarks.applications import Reported, metrics_of
from benchmarks.closed_loop import revision_fault
from benchmarks.judge import Operation
from benchmarks.latency import HALF_OF_PEAK, cases, self_test_note
from benchmarks.machine import Machine, cpu_model
from benchmarks.open_loop import Result
from benchmarks.parts import NAMES, Settings, parts
from benchmarks.report import files, markdown, part_table, section, summary
from benchmarks.results import Conditions
from benchmarks.results import Result as Saved
from benchmarks.samples import ETCD, GRPC, JSON, OURS, Fault, Metric, Sample, rows

QUIET = Machine(2, "a processor", 8, "6.1", "ext4", 0.1, 0.2, "3.13.0", 0.01)
BUSY = Machine(2, "a processor", 8, "6.1", "ext4", 0.1, 0.2, "3.13.0", 0.8)
PUT_64 = closed_loop.PUT_64.metric("throughput")


def page(small: Saved) -> str:
    return markdown({"small": small})


def measured(ours: float, *faults: Fault, machine: Machine = QUIET) -> Saved:
    samples = [Sample(PUT_64, OURS, ours), Sample(PUT_64, GRPC, 10), Sample(PUT_64, JSON, 5)]
    conditions = Conditions("2025-01-02", "aaaaaaa", "etcd 3.6", "5 rounds", machine)
    return Saved(conditions, ["A note."], list(faults), rows(samples))


def line_with(text: str, markdown_text: str) -> str:
    return next(line for line in markdown_text.splitlines() if text in line)


def test_target_is_reported_as_reached_or_missed() -> None:
    markdown_text = page(measured(14.9))
    assert "| 1.49 | ≥ 1.5 | **missed** |" in line_with(
        "PUT, 64 clients, against gRPC", markdown_text
    )
    assert "| 2.98 | ≥ 3 | **missed** |" in line_with(
        "PUT, 64 clients, against JSON", markdown_text
    )
    assert "reached" in line_with("PUT, 64 clients, against gRPC", page(measured(15)))
    assert "| 15 | 10 | 5 |" in line_with("| PUT, 64 clients: throughput |", markdown_text)
    assert "not measured" in line_with("resident memory per key", markdown_text)
    assert "MISSED   PUT, 64 clients, against gRPC: 1.49 (target 1.5)" in summary(
        {"small": measured(14.9)}
    )


def test_table_has_both_interfaces_and_marks_where_etcd_is_ahead() -> None:
    markdown_text = page(measured(8))
    assert line_with("| PUT, 64 clients: throughput |", markdown_text).endswith(
        "| 8 | **10** | 5 |"
    )


def test_faults_are_listed_before_the_results() -> None:
    markdown_text = page(measured(20, Fault("Small requests", OURS, "PUT: the leader changed")))
    fault = markdown_text.index("- RaftKV: PUT: the leader changed")
    assert markdown_text.index("## Small") < fault < markdown_text.index("clients: throughput")
    assert "broke an invariant" not in page(measured(20))


def test_replacing_a_part_changes_nothing_about_the_others(tmp_path: Path) -> None:
    lost = [Sample(failover.FIRST_WRITE, OURS, 0.3), Sample(failover.FIRST_WRITE, ETCD, 1.0)]
    old = measured(20)
    results.save("small", old, tmp_path)
    results.save("failover", Saved(old.conditions, [], [], rows(lost)), tmp_path)
    other = Machine(4, "another processor", 8, "6.1", "ext4", 0.1, 0.2, "3.11.0", 0.01)
    conditions = Conditions("2026-03-04", "bbbbbbb", "etcd 3.7", "3 rounds", other)
    results.save("small", Saved(conditions, [], [], measured(30).rows), tmp_path)

    text = markdown(results.load(tmp_path))
    _, targets, small, loss, method = text.split("\n## ")
    assert "RaftKV at bbbbbbb on Python 3.11.0 and etcd 3.7; 2026-03-04; 3 rounds." in small
    assert "RaftKV at aaaaaaa on Python 3.13.0 and etcd 3.6; 2025-01-02; 5 rounds." in loss
    assert line_with("against gRPC", targets).endswith(
        "3.00 | ≥ 1.5 | reached | bbbbbbb, etcd 3.7 |"
    )
    assert line_with("leader killed", targets).endswith(
        "0.30 | ≤ 0.6 | reached | aaaaaaa, etcd 3.6 |"
    )
    assert "**Machine for `small`:** 4 cores" in method
    assert "**Machine for `failover`:** 2 cores" in method
    assert "A note." not in method


def test_the_page_and_its_plots_match_the_saved_results() -> None:
    """After changing the report, run `python -m benchmarks --again`."""
    assert set(results.load()) <= set(NAMES)
    for path, text in files().items():
        assert path.read_text() == text, path.name


def test_a_part_that_runs_alone_takes_its_load_from_saved_results(tmp_path: Path) -> None:
    known = {"small": measured(20)}
    assert tuple(parts([], tmp_path, Settings(), known)) == NAMES
    assert parts([], tmp_path, Settings(rounds=1), known)["open"].plan == (
        "one round of 3 s; half of the peak is 2/s"
    )


def test_a_workload_and_its_stalls_share_a_line() -> None:
    samples = [
        Sample(metric, system, value)
        for system, reported, livez_seconds in (
            (OURS, Reported("get", "/s", 900), 0.004),
            (ETCD, Reported("get", "/s", 1000), 0.009),
            (OURS, Reported("list", "ms", 50, 30), 0.02),
            (ETCD, Reported("list", "ms", 70, 10), 0.02),
        )
        for metric, value in metrics_of(reported, livez_seconds)
    ]
    heading, _, *lines = part_table(rows(samples))
    assert heading == (
        "|  | result: RaftKV | etcd | longest `/livez`, ms: RaftKV | etcd"
        " | longest write, ms: RaftKV | etcd |"
    )
    assert lines == [
        "| get, /s | 900 | **1,000** | 4 | 9 | - | - |",
        "| list, ms | 50 | 70 | 20 | 20 | 30 | **10** |",
    ]


def test_results_of_other_commands_get_a_column_per_entry() -> None:
    entries: list[dict[str, object]] = [
        {"variant": "idle", "requests": {"get": 1200}},
        {"variant": "b", "cpu": 0.125, "passes": 7},
    ]
    assert section("reconcile", entries) == [
        "## Idle clusters on Kubernetes",
        "",
        "Measured by `make bench-reconcile`.",
        "",
        "| state of the clusters | idle | b |",
        "|---|---:|---:|",
        "| requests | get 1,200 | - |",
        "| cpu | - | 0.125 |",
        "",
    ]
    assert section("service", []) == []


def test_run_on_a_busy_machine_is_flagged() -> None:
    text = page(measured(20, machine=BUSY))
    assert "unreliable: the machine was 80% busy" in " ".join(text.split())
    assert "**busy machine**" in line_with("against gRPC", text)
    assert "unreliable" not in page(measured(20))


def test_a_plot_is_svg_for_light_and_dark_and_escapes_its_texts() -> None:
    metric = Metric("part", "a < b & c", "ms", "lower", 1)
    samples = [Sample(metric, OURS, 2.0), Sample(metric, OURS, 4.0), Sample(metric, JSON, 8.0)]
    svg = plots.bars("title <1>", rows(samples))
    root = ET.fromstring(svg)
    texts = [each.text for each in root.iter("{http://www.w3.org/2000/svg}text")]
    assert {"title <1>", "a < b & c", "3.0", "8.0"} <= set(texts)
    widths = [
        float(each.attrib["width"])
        for each in root.iter("{http://www.w3.org/2000/svg}rect")
        if each.attrib["class"] in {"a", "c"} and each.attrib["width"] != "12"
    ]
    assert round(widths[1] / widths[0], 2) == round(8 / 3, 2)
    assert "prefers-color-scheme:dark" in svg
    assert plots.bars("nothing", []) == ""


def test_revision_moves_by_the_acknowledged_writes_and_those_in_flight() -> None:
    assert revision_fault(moved=100, acknowledged=100, in_flight_max=64) is None
    assert revision_fault(moved=164, acknowledged=100, in_flight_max=64) is None
    assert revision_fault(moved=99, acknowledged=100, in_flight_max=64) is not None
    assert revision_fault(moved=165, acknowledged=100, in_flight_max=64) is not None


def put(start: float, end: float, *, is_done: bool = True) -> Operation:
    return Operation("put", 0, 0, start, end, 1, "done" if is_done else "unknown")


def test_first_accepted_write_started_after_the_kill() -> None:
    history = [put(9.8, 9.9), put(9.9, 10.1), put(10.0, 10.6, is_done=False), put(10.4, 11.0)]
    assert failover.first_accepted_seconds(history, 10.0) == 1.0
    assert round(failover.longest_gap_seconds(history, 10.0), 6) == 0.9
    assert failover.first_accepted_seconds(history[:3], 10.0) is None


def test_target_rate_is_half_of_the_measured_peak() -> None:
    (half,) = cases(6000.0, is_quick=True)
    assert (half.rate, half.name) == (3000.0, HALF_OF_PEAK)
    assert {case.rate for case in cases(6000.0, is_quick=False)} >= {500, 1000, 2000, 3000}


def result(took: float, due: list[float]) -> Result:
    return Result([put(each, each + took) for each in due], due, 0, 0.0)


def test_slow_generator_is_reported() -> None:
    fast = result(0.001, [n / 3000 for n in range(9000)])
    assert "That is less" not in self_test_note(1000, fast)
    slow = result(3.0, [n / 3000 for n in range(9000)])
    assert "That is less" in self_test_note(1000, slow)


def test_the_processor_is_named() -> None:
    assert cpu_model("processor : 0\nmodel name\t: An  X 7\nflags : a") == "An X 7"
    assert cpu_model("") == "of an unknown kind"


def saved(*samples: Sample, machine: Machine = QUIET) -> Saved:
    conditions = Conditions("2025-01-02", "aaaaaaa", "etcd 3.7", "one round", machine)
    return Saved(conditions, [], [], rows(samples))


def test_the_ceiling_follows_from_the_busiest_member() -> None:
    cpu_us = {
        (OURS, "leader"): 50,
        (OURS, "follower"): 20,
        (ETCD, "leader"): 100,
        (ETCD, "follower"): 125,
    }
    samples = [
        Sample(ceiling.metric(request, 3, role), system, value)
        for request in ("put", "linearizable get")
        for (system, role), value in cpu_us.items()
    ]
    text = markdown({"ceiling": saved(*samples)})
    assert "| put, 3 members | 20,000 | 8,000 | 16,000 | 32,000 | 64,000 | 2.5 |" in text
    assert "overtake that above 2.5 cores per member for puts" in " ".join(text.split())


def test_the_conclusions_name_losses_busy_machines_and_missing_parts() -> None:
    samples = [
        Sample(metric, system, value)
        for name, ours in (("list", 10), ("delete", 30))
        for system, result in ((OURS, ours), (ETCD, 20))
        for metric, value in metrics_of(Reported(name, "ms", result), 0.01)
    ]
    opening = " ".join(markdown({"applications": saved(*samples, machine=BUSY)}).split())
    assert "ahead in 1 of 2 figures, level in 0, and behind in 1 (delete). **This was" in opening
    assert "3. **Cloud volumes.** Not measured" in opening


def test_flushes_are_not_counted_as_writes() -> None:
    stat = "5 0 40 1 2286 7 28672 900 0 800 950 0 0 0 0 1002 49"
    assert volumes.parse_stat(stat) == (1284, 14 << 20)
