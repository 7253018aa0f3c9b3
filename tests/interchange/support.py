"""Reading and writing files in each format, and strategies for their content."""

import codecs
import io

from hypothesis import strategies as st

from raftkv.interchange.files import open_source, stream_target
from raftkv.interchange.records import Record

ENCODINGS = {
    "clean": str.encode,
    "notepad": lambda text: codecs.BOM_UTF8 + text.replace("\n", "\r\n").encode(),
    "powershell": lambda text: text.replace("\n", "\r\n").encode("utf-16"),
    "utf-16-be without a BOM": lambda text: text.encode("utf-16-be"),
}


def read(origin, file_format=None):
    if isinstance(origin, str):
        origin = origin.encode()
    if isinstance(origin, bytes):
        origin = io.BytesIO(origin)
    with open_source(origin, file_format) as source:
        return {record.key: record.value for record in source.read()}


def write_to(create_writer, items):
    writer = create_writer(7)
    for key, value in sorted(items.items()):
        writer.add(Record(key, value))
    writer.finish()


def write(items, file_format):
    output = io.BytesIO()
    write_to(stream_target(output.write, file_format), items)
    return output.getvalue()


SPECIAL = st.sampled_from("ab/<# :'\"\\\n\r\t\x85\u2028\ufeff\0$~é")
TEXT = st.text(SPECIAL) | st.text(st.characters(codec="utf-8"))
TEXT_KEYS = TEXT.filter(bool).map(str.encode)


def make_files(root, files):
    for name, text in files.items():
        (root / name).parent.mkdir(parents=True, exist_ok=True)
        (root / name).write_text(text)
