"""The fuzz targets. Each accepts any bytes, and raises only if it finds a bug.

A target drives one decoder as the product does, and tolerates only the errors that the decoder
documents. Checksums would reject random bytes, so most targets add a valid one, which lets the
fuzzer reach the code behind it. The first byte selects how.

`tests.fuzz` runs them with atheris, and `test_targets.py` on the seeds and some mutations of them.
"""

from collections.abc import Mapping
from typing import Final

from tests.fuzz.http_targets import http_head, http_target, json_body
from tests.fuzz.log_targets import env_state, identity, snapshot_header, wal_frame, wal_recovery
from tests.fuzz.peer_targets import configuration, peer_message, peer_stream
from tests.fuzz.support import Target

TARGETS: Final[Mapping[str, Target]] = {
    target.__name__: target
    for target in (
        wal_frame,
        wal_recovery,
        identity,
        env_state,
        snapshot_header,
        peer_stream,
        peer_message,
        configuration,
        http_head,
        http_target,
        json_body,
    )
}
