"""The page's modules that decide, without a browser: text fields, addresses, streams that end."""

import json
import shutil
import subprocess
from collections.abc import Callable
from typing import Any

import pytest

from raftkv.server.console import page_files

NODE = shutil.which("node")
pytestmark = pytest.mark.skipif(NODE is None, reason="Node.js is not installed")

Run = Callable[..., Any]


@pytest.fixture(scope="session")
def run(tmp_path_factory: pytest.TempPathFactory) -> Run:
    """Runs JavaScript beside the page's modules: it is ``given`` a value, and answers by `tell`."""
    directory = tmp_path_factory.mktemp("page")
    (directory / "package.json").write_text('{"type": "module"}')
    for name, file in page_files().items():
        (directory / name).write_bytes(file.body)

    def execute(script: str, given: object = None) -> Any:
        tell = "const tell = (value) => console.log(JSON.stringify(value));"
        whole = f"const given = {json.dumps(given)};{tell}{script}"
        command = [str(NODE), "--input-type=module", "--eval", whole]
        done = subprocess.run(command, cwd=directory, capture_output=True, timeout=60, check=False)
        assert done.returncode == 0, done.stderr.decode()
        return json.loads(done.stdout)

    return execute


# A value, what the field shows, and what is stored when a line was added at its end.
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


def test_a_value_that_is_edited_keeps_what_is_not(run: Run) -> None:
    script = """
    import { asFits } from "./field.js";
    tell(given.map((bytes) => {
      const { text, read } = asFits(Uint8Array.from(bytes));
      return [text, [...read(text)], [...read(`${text}+\\n`)]];
    }));"""
    found = run(script, [list(value) for value, _, _ in EDITED])
    for (value, shown, edited), (text, same, longer) in zip(EDITED, found, strict=True):
        assert (text, bytes(same), bytes(longer)) == (shown, value, edited)


def test_key_fields_show_no_controls_and_round_trip(run: Run) -> None:
    keys = ["a\nb\t\r/", "a\u202eb\u200f", "«U+0041»", "plain é"]
    script = """
    import { fromLine, toLine } from "./field.js";
    import { decode, encode } from "./bytes.js";
    tell(given.map((key) => toLine(encode(key))).map((line) => [line, decode(fromLine(line))]));"""
    for key, (line, parsed) in zip(keys, run(script, keys), strict=True):
        assert line.isprintable()
        assert parsed == key


def test_what_no_text_field_can_hold_is_hex(run: Run) -> None:
    values = [b"\xff\xfe", b"\x00 beside \xe2\x90\x80", bytes(range(256)), b"\xed\xa0\x80"]
    script = """
    import { asFits } from "./field.js";
    tell(given.map((bytes) => {
      const { name, text, read } = asFits(Uint8Array.from(bytes));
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


def test_an_address_names_any_key_and_folder(run: Run) -> None:
    script = """
    import { fragmentOf, placeOf } from "./place.js";
    tell(given.map((bytes) => {
      const key = Uint8Array.from(bytes);
      const places = [
        { view: "keys", prefix: key, key: null, isNew: false, isFlat: true },
        { view: "keys", prefix: Uint8Array.of(), key, isNew: false, isFlat: false },
        { view: "keys", prefix: key, key, isNew: false, isFlat: false },
      ];
      return places.map((place) => {
        const { view, prefix, key, isNew, isFlat } = placeOf(new URL(fragmentOf(place), "http://x/").hash);
        return [view, [...prefix], key && [...key], isNew, isFlat];
      });
    }));"""
    for key, found in zip(KEYS, run(script, [list(each) for each in KEYS]), strict=True):
        assert found == [
            ["keys", list(key), None, False, True],
            ["keys", [], list(key), False, False],
            ["keys", list(key), list(key), False, False],
        ]


def test_an_address_can_be_written_by_hand(run: Run) -> None:
    script = """
    import { fragmentOf, placeOf } from "./place.js";
    tell(given.map((text) => fragmentOf(placeOf(text))));"""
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


def test_a_stream_goes_on_whatever_ends_it(run: Run) -> None:
    """No leader, a token that expired, silence, a cut, a history that is gone."""
    script = """
    globalThis.sessionStorage = { getItem: () => null };
    globalThis.document = { baseURI: "http://x/" };
    const wait = setTimeout; // a thousand times as fast
    globalThis.setTimeout = (act, time) => wait(act, time / 1000);
    const { watch } = await import("./watch.js");
    const asked = [], states = [], events = [], begun = [];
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
    const answers = [
      refused(503, "no leader"), refused(401, "no token"), refused(403, "not allowed"),
      () => { throw new TypeError("network"); },
      stream(progress(5) + put(6)), refused(503, "no leader"),
      stream(put(7), true), // and then not a word
      refused(410, "compacted"), stream(progress(20) + put(21)),
      stream('event: compacted\\ndata: {"oldest_revision":30}\\n\\n'), stream(progress(40), true),
    ];
    const stop = new AbortController();
    globalThis.fetch = async (url, { headers, signal }) => {
      asked.push(headers["Last-Event-ID"] ?? null);
      return answers.shift()(signal);
    };
    await watch("", stop.signal, {
      onEvent: (_, item) => events.push(item.key),
      onBegin: (revision) => { begun.push(revision); if (revision === 40) stop.abort(); },
      onState: (state) => states.at(-1) === state || states.push(state),
    });
    tell({ asked, states, events, begun });"""
    found = run(script)
    assert found["events"] == ["k6", "k7", "k21"]
    assert found["begun"] == [5, 20, 40]
    new, cut = [None], ["e:6", "e:6"]
    assert found["asked"] == [*new * 5, *cut, "e:7", *new, "e:21", *new]
    told = "interrupted ({}), trying again"
    assert found["states"] == [
        "connecting",
        *(told.format(each) for each in ("no leader", "no token", "not allowed")),
        told.format("the node does not answer"),
        "live",
        told.format("the stream ended"),
        told.format("no leader"),
        "live",
        told.format("the node does not answer"),
        told.format("compacted"),
        "live",
        told.format("the stream ended"),
        "live",
        told.format("the stream ended"),
        "live",
    ]


def test_behind_is_who_lacks_what_is_committed(run: Run) -> None:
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
    tell(membersOf(given).map((member) => member.lag));"""
    assert run(script, cluster) == [0, 0, 10]


def test_a_time_to_live_is_told_in_two_units(run: Run) -> None:
    script = 'import { duration } from "./dom.js"; tell(given.map(duration));'
    given = ["1500ms", "999ms", "30s", "90s", "3600s", "604800s", "93784s"]
    assert run(script, given) == ["1 s", "0 s", "30 s", "1 min 30 s", "1 h", "7 d", "1 d 2 h"]
