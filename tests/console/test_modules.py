"""The console's logic modules, run in Node.js: input fields, routes and watches."""

import json
import shutil
import subprocess
from collections.abc import Callable
from itertools import permutations, product
from typing import Any

import pytest

from raftkv.server.console import page_files

NODE = shutil.which("node")
pytestmark = pytest.mark.skipif(NODE is None, reason="Node.js is not installed")

Run = Callable[..., Any]


@pytest.fixture(scope="session")
def run(tmp_path_factory: pytest.TempPathFactory) -> Run:
    """Run a script that can import the modules, read `inputs`, and call `output` once."""
    directory = tmp_path_factory.mktemp("page")
    (directory / "package.json").write_text('{"type": "module"}')
    for name, file in page_files().items():
        (directory / name).write_bytes(file.body)

    def execute(script: str, inputs: object = None) -> Any:
        prelude = "const output = (value) => console.log(JSON.stringify(value));"
        whole = f"const inputs = {json.dumps(inputs)};{prelude}{script}"
        command = [str(NODE), "--input-type=module", "--eval", whole]
        done = subprocess.run(command, cwd=directory, capture_output=True, timeout=60, check=False)
        assert done.returncode == 0, done.stderr.decode()
        return json.loads(done.stdout)

    return execute


# A value, its text in the field, and the bytes stored after appending a line.
EDITED = [
    (b"", "", b"+\n"),
    (b"one\ntwo", "one\ntwo", b"one\ntwo+\n"),
    (b"one\r\ntwo\r\n", "one\ntwo\n", b"one\r\ntwo\r\n+\r\n"),
    (b"\r\n", "\n", b"\r\n+\r\n"),
    (b"one\r\ntwo\nthree\r", "one␍\ntwo\nthree␍", b"one\r\ntwo\nthree\r+\n"),
    (b"\ttab\x00nul\x7f\x1b[0m", "\ttab␀nul␡␛[0m", b"\ttab\x00nul\x7f\x1b[0m+\n"),
    ("␀ alone".encode(), "␀ alone", "␀ alone+\n".encode()),
    (b"\xef\xbb\xbfmark", "«U+FEFF»mark", b"\xef\xbb\xbfmark+\n"),
    ("é😀\u2028\u202e".encode(), "é😀«U+2028»«U+202E»", "é😀\u2028\u202e+\n".encode()),
]


def test_editing_preserves_the_other_bytes(run: Run) -> None:
    script = """
    import { bestFormat } from "./formats.js";
    output(inputs.map((bytes) => {
      const { text, read } = bestFormat(Uint8Array.from(bytes));
      return [text, [...read(text)], [...read(`${text}+\\n`)]];
    }));"""
    found = run(script, [list(value) for value, _, _ in EDITED])
    for (value, shown, edited), (text, same, longer) in zip(EDITED, found, strict=True):
        assert (text, bytes(same), bytes(longer)) == (shown, value, edited)


def test_key_fields_show_no_controls_and_round_trip(run: Run) -> None:
    texts = ["a\nb\t\r/", "a\u202eb\u200f", "«U+0041»«0x41»", "plain é😀", "end "]
    keys = [*map(str.encode, texts), b"caf\xe9/\xc3", b"\xed\xb3\xa9", bytes(range(256))]
    script = """
    import { fromLine, toLine } from "./formats.js";
    output(inputs.map((key) => toLine(Uint8Array.from(key))).map((s) => [s, [...fromLine(s)]]));"""
    for key, (line, parsed) in zip(keys, run(script, [*map(list, keys)]), strict=True):
        assert line.isprintable()
        assert not line.endswith(" ")
        assert bytes(parsed) == key


def test_labels_mark_only_the_spaces_that_cannot_be_seen(run: Run) -> None:
    labels = {"a b": "a b", " a ": "␣a␣", "a  b": "a␣␣b", "a / b": "a␣/␣b", "a\xa0": "a␣"}
    script = """
    import { label } from "./dom.js";
    output(inputs.map((key) => label(new TextEncoder().encode(key))));"""
    assert run(script, list(labels)) == list(labels.values())


def test_values_that_cannot_be_text_use_hex(run: Run) -> None:
    values = [b"\xff\xfe", b"\x00 and \xe2\x90\x80", bytes(range(256)), b"\xed\xa0\x80"]
    script = """
    import { bestFormat } from "./formats.js";
    output(inputs.map((bytes) => {
      const { name, text, read } = bestFormat(Uint8Array.from(bytes));
      return [name, [...read(text)], read("0"), read("xy")];
    }));"""
    for value, found in zip(values, run(script, [list(each) for each in values]), strict=True):
        assert found == ["hex", list(value), None, None]


KEYS = [
    b"a",
    b"a/b c",
    b"//",
    b"../x",
    "ключ/é".encode(),
    b"\xff\x00/\xfe",
    b"a&key=b?#%41+=",
    b"/",
]


def test_fragment_round_trips_any_key(run: Run) -> None:
    script = """
    import { fragmentOf, parseFragment } from "./router.js";
    output(inputs.map((bytes) => {
      const key = Uint8Array.from(bytes);
      const places = [
        { view: "keys", prefix: key, key: null, isNew: false, isFlat: true },
        { view: "keys", prefix: Uint8Array.of(), key, isNew: false, isFlat: false },
        { view: "keys", prefix: key, key, isNew: false, isFlat: false },
      ];
      return places.map((place) => {
        const { view, prefix, key, isNew, isFlat } = parseFragment(new URL(fragmentOf(place), "http://x/").hash);
        return [view, [...prefix], key && [...key], isNew, isFlat];
      });
    }));"""
    for key, found in zip(KEYS, run(script, [list(each) for each in KEYS]), strict=True):
        assert found == [
            ["keys", list(key), None, False, True],
            ["keys", [], list(key), False, False],
            ["keys", list(key), list(key), False, False],
        ]


def test_handwritten_fragments_are_normalized(run: Run) -> None:
    script = """
    import { fragmentOf, parseFragment } from "./router.js";
    output(inputs.map((text) => fragmentOf(parseFragment(text))));"""
    same = [
        "#cluster",
        "#keys",
        "#keys?key=config/app.json",
        "#keys?prefix=a/",
        "#keys?prefix=a/&new",
    ]
    assert run(script, same) == same
    other = [
        "",
        "#",
        "#nothing",
        "#keys?key=",
        "#keys?key=é b",
        "#keys?prefix=a/&key=a/b",
        "#keys?key=100%",
    ]
    assert run(script, other) == [
        "#cluster", "#cluster", "#cluster", "#keys", "#keys?key=%c3%a9%20b", "#keys?key=a/b",
        "#keys?key=100%25",
    ]  # fmt: skip


def test_watch_resumes_after_every_kind_of_interruption(run: Run) -> None:
    script = """
    globalThis.sessionStorage = { getItem: () => null };
    globalThis.document = { baseURI: "http://x/" };
    const wait = setTimeout; // run timers 1000 times faster
    globalThis.setTimeout = (act, time) => wait(act, time / 1000);
    const { watch } = await import("./watch.js");
    const requested = [], states = [], events = [], starts = [];
    const refused = (status, detail) => () => new Response(JSON.stringify({ detail }), { status });
    const stream = (text, isOpen) => (signal) => new Response(new ReadableStream({
      start(it) {
        it.enqueue(new TextEncoder().encode(text));
        if (!isOpen) it.close();
        signal.addEventListener("abort", () => it.error(signal.reason));
      },
    }));
    const progress = (at) => `event: progress\\ndata: {"revision":${at}}\\nid: e:${at}\\n\\n`;
    const put = (at) => `event: put\\ndata: {"key":"k${at}"}\\nid: e:${at}\\n\\n`;
    const responses = [
      refused(503, "no leader"), refused(401, "no token"), refused(403, "not allowed"),
      () => { throw new TypeError("network"); },
      stream(progress(5) + put(6)), refused(503, "no leader"),
      stream(put(7), true), // then silence
      refused(410, "compacted"), stream(progress(20) + put(21)),
      stream('event: compacted\\ndata: {"oldest_revision":30}\\n\\n'), stream(progress(40), true),
    ];
    const stop = new AbortController();
    globalThis.fetch = async (url, { headers, signal }) => {
      requested.push(headers["Last-Event-ID"] ?? null);
      return responses.shift()(signal);
    };
    await watch("", stop.signal, {
      onEvent: (_, item) => events.push(item.key),
      onStart: (revision) => { starts.push(revision); if (revision === 40) stop.abort(); },
      onState: (state) => states.at(-1) === state || states.push(state),
    });
    output({ requested, states, events, starts });"""
    found = run(script)
    assert found["events"] == ["k6", "k7", "k21"]
    assert found["starts"] == [5, 20, 40]
    new, cut = [None], ["e:6", "e:6"]
    assert found["requested"] == [*new * 5, *cut, "e:7", *new, "e:21", *new]
    template = "interrupted ({}), retrying"
    assert found["states"] == [
        "connecting",
        *(template.format(each) for each in ("no leader", "no token", "not allowed")),
        template.format("the node is not responding"),
        "live",
        template.format("the stream ended"),
        template.format("no leader"),
        "live",
        template.format("the node is not responding"),
        template.format("compacted"),
        "live",
        template.format("the stream ended"),
        "live",
        template.format("the stream ended"),
        "live",
    ]


def test_lag_counts_only_committed_entries(run: Run) -> None:
    def member(name: str, last: int, commit: int, match: int) -> dict[str, Any]:
        role = "leader" if name == "n1" else "follower"
        report = {"role": role, "term": 2, "last_log_index": last, "durable_index": last}
        report |= {"commit_index": commit, "applied_index": commit, "match_index": match}
        whole = {"id": name, "name": name, "client_url": "", "voter": True, "report": report}
        return whole | {"healthy": None, "match_index": None, "unanswered_seconds": 0, "role": role}

    members = [member("n1", 103, 100, 103), member("n2", 101, 99, 101), member("n3", 90, 80, 90)]
    cluster: dict[str, Any] = {"members": members, "leader": "n1", "term": 2, "joint": False}
    cluster |= {"voters": ["n1", "n2", "n3"], "voters_outgoing": [], "auto_promote": []}
    script = """
    import { membersOf } from "./model.js";
    output(membersOf(inputs).map((member) => member.lag));"""
    assert run(script, cluster) == [0, 0, 10]


def test_duration_uses_two_units(run: Run) -> None:
    script = 'import { duration } from "./dom.js"; output(inputs.map(duration));'
    inputs = ["1500ms", "999ms", "30s", "90s", "3600s", "604800s", "93784s"]
    assert run(script, inputs) == ["1 s", "0 s", "30 s", "1 min 30 s", "1 h", "7 d", "1 d 2 h"]


def test_formatting_json_changes_only_white_space(run: Run) -> None:
    script = 'import { formatJson } from "./values.js"; output(inputs.map(formatJson));'
    text = '{"b":1.10,"2":[ ],"1":[12345678901234567890,"\\" {,:\\\\",{}]}\n'
    expected = (
        '{\n  "b": 1.10,\n  "2": [],\n  "1": [\n    12345678901234567890,\n'
        '    "\\" {,:\\\\",\n    {}\n  ]\n}\n'
    )
    assert run(script, [text, expected]) == [expected, expected]


def test_diff_reconstructs_both_sides(run: Run) -> None:
    script = 'import { diffLines } from "./values.js"; output(inputs.map((p) => diffLines(...p)));'
    texts = ["\n".join(lines) for size in (1, 2, 3) for lines in product("ab", repeat=size)]
    pairs = list(permutations(texts, 2))
    for (before, after), lines in zip(pairs, run(script, pairs), strict=True):
        assert "\n".join(line[1:] for line in lines if line[0] != "+") == before
        assert "\n".join(line[1:] for line in lines if line[0] != "-") == after
    assert run(script, [["\n".join("abcdefghijk"), "\n".join("abcdeXghijk")]]) == [
        ["…", " c", " d", " e", "-f", "+X", " g", " h", " i", "…"]
    ]
