"""The generated page shows losses as clearly as wins, lists faults first, and flags busy runs."""

from msgspec.structs import replace

from benchmarks import failover, report, results
from benchmarks.judge import Operation
from benchmarks.machine import Machine, cpu_model
from benchmarks.results import Result
from benchmarks.samples import ETCD, OURS, TENTH, Fault, Metric, Sample, rows
from raftkv.server.config.flags import SETTINGS

PUTS = Metric("Small requests", "puts", "/s", "higher")


def result(*ours, faults=(), busy_share=0.01, steal_share=0.0):
    machine = Machine(
        2, "a processor", 8, "6.1", "ext4", 0.1, 0.2, "3.13.0", busy_share, steal_share
    )
    samples = [Sample(PUTS, OURS, each, number) for number, each in enumerate(ours)]
    samples += [Sample(PUTS, ETCD, each, number) for number, each in enumerate((990, 1000, 1010))]
    notes = {PUTS.part: "A note."}
    found = notes, [*faults], rows(samples)
    return Result("2025-01-02", "aaaaaaa", "etcd 3.7", 3, machine, *found, "A method.")


def test_a_loss_is_marked_and_named_at_the_top():
    page = report.page(result(480, 500, 520))
    assert "| puts | 500/s | 1,000/s | 0.50 (0.46 to 0.54) | **behind** |" in page
    assert page.index("behind etcd in these rows:\n\n- puts\n") < page.index("## Small requests")


def test_noisy_rounds_are_neither_a_win_nor_level():
    assert "| 1.82 (0.47 to 7.04) | unclear |" in report.page(result(1000, 2000, 3000))
    assert "| 2.00 (1.76 to 2.26) | ahead |" in report.page(result(1880, 2000, 2120))
    assert "| 1.00 (1.00 to 1.00) | level |" in report.page(result(990, 1000, 1010))


def test_a_single_run_has_a_ratio_but_no_verdict():
    assert "| 0.50 (one run) | unclear |" in report.page(result(500))


def test_a_small_loss_is_not_called_level():
    assert "| 0.95 (0.95 to 0.95) | **behind** |" in report.page(result(940.5, 950, 959.5))


def test_a_shorter_time_has_a_ratio_above_one():
    time = Metric("Lists", "a list", "ms", "lower")
    samples = [Sample(time, *each, n) for each in (("HEAD~1", 20), (OURS, 10)) for n in (1, 2)]
    heading, _, row = report.table(rows(samples, "HEAD~1")).splitlines()
    assert "| RaftKV | HEAD~1 |" in heading
    assert row == "| a list | 10.0 ms | 20.0 ms | 2.00 (2.00 to 2.00) | ahead |"


def test_the_readme_has_only_decided_rows():
    readme = report.README.read_text()
    assert "| puts |" in report.with_headlines(readme, result(480, 500, 520))
    assert "| puts |" not in report.with_headlines(readme, result(1000, 2000, 3000))


def test_a_likely_loss_is_named_at_the_top_even_if_it_is_unclear():
    assert "noisy or ran only once:\n\n- puts\n" in report.page(result(200, 500, 1100))
    assert "may be behind" not in report.page(result(1000, 2000, 3000))


def test_faults_are_listed_before_the_results():
    page = report.page(result(20, faults=[Fault("small", OURS, "the leader changed")]))
    assert page.index("- RaftKV: the leader changed") < page.index("## Small requests")
    assert "are omitted" not in report.page(result(20))


def test_run_on_a_busy_machine_is_flagged():
    for busy in (result(20, busy_share=0.8), result(20, steal_share=0.3)):
        assert "unreliable" in report.page(busy)
        assert "unreliable" in report.with_headlines(report.README.read_text(), busy)
    assert "unreliable" not in report.page(result(20))


def later_run(*samples, **changes):
    return replace(result(1, **changes), commit="bbbbbbb", notes={}, rows=rows(samples))


def test_growth_is_shown_beside_a_tenth_and_named_at_the_top_if_it_is_steep():
    steep, linear = (Metric("Sizes", what, "ms", "lower") for what in ("steep", "linear"))
    samples = [Sample(steep, OURS, 300), Sample(linear, OURS, 90)]
    page = report.page(later_run(*samples, Sample(steep, TENTH, 10), Sample(linear, TENTH, 10)))
    assert "| linear | 90.0 ms | 10.0 ms | 9.00 |" in page
    assert "faster than their input:\n\n- steep\n\n## Sizes" in page


def test_a_section_from_a_later_run_names_its_commit():
    ls = Metric("Commands", "ls", "ms", "lower")
    saved = result(480, 500, 520, faults=[Fault(each, OURS, each) for each in ("small", "ls")])
    new = later_run(Sample(ls, OURS, 2), Sample(ls, ETCD, 1), busy_share=0.8)
    both = results.updated(saved, new, ["ls"])
    before, section = report.page(both).split("## Commands")
    assert "commit aaaaaaa" in before
    assert "| puts | 500/s |" in before
    assert "unreliable" not in before
    assert "at commit bbbbbbb" in section
    assert "unreliable" in section
    assert [fault.part for fault in both.faults] == ["small"]
    assert "bbbbbbb" not in report.with_headlines(report.README.read_text(), both)


def test_a_later_run_replaces_its_section_and_the_readme_names_its_commit():
    new = replace(result(1880, 2000, 2120), commit="bbbbbbb")
    both = results.updated(result(480, 500, 520), new, ["small"])
    assert both.rows == new.rows
    assert "at commit bbbbbbb." in report.with_headlines(report.README.read_text(), both)


def test_the_lead_in_failover_is_explained_by_todays_default():
    assert f"election timeout: {SETTINGS['election_ms'].default} ms" in failover.CAVEAT
    assert failover.CAVEAT in " ".join(report.README.read_text().split())


def test_the_page_and_the_readme_match_the_saved_results():
    saved, readme = results.load(), report.README.read_text()
    assert report.PAGE.read_text() == report.page(saved), "run python -m benchmarks --again"
    assert readme == report.with_headlines(readme, saved), "run python -m benchmarks --again"


def put(start, end, *, is_done=True):
    return Operation("put", 0, 0, start, end, 1, "done" if is_done else "unknown")


def test_first_accepted_write_started_after_the_kill():
    history = [put(9.8, 9.9), put(9.9, 10.1), put(10.0, 10.6, is_done=False), put(10.4, 11.0)]
    assert failover.first_accepted_seconds(history, 10.0) == 1.0
    assert failover.first_accepted_seconds(history[:3], 10.0) is None


def test_the_processor_is_named():
    assert cpu_model("processor : 0\nmodel name\t: An  X 7\nflags : a") == "An X 7"
    assert cpu_model("") == "of an unknown kind"
