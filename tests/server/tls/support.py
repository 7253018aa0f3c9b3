"""TLS handshakes between two contexts."""

import ssl
from typing import Any


def shake(
    server: ssl.SSLContext, client: ssl.SSLContext, name: str | None = "localhost"
) -> tuple[ssl.SSLObject, ssl.SSLObject]:
    """Run a handshake in memory, and return the server and client ends. Raises SSLError."""
    to_server, to_client = ssl.MemoryBIO(), ssl.MemoryBIO()
    here = server.wrap_bio(to_server, to_client, server_side=True)
    there = client.wrap_bio(to_client, to_server, server_hostname=name)
    for _ in range(5):
        for end in (there, here):
            try:
                end.do_handshake()
            except ssl.SSLWantReadError:
                continue
    # A TLS 1.3 client finishes before the server has verified its certificate.
    for reader, writer in ((here, there), (there, here)):
        writer.write(b"x")
        assert reader.read() == b"x"
    return here, there


def name_of(end: ssl.SSLObject) -> str:
    certificate: Any = end.getpeercert()
    [[(_, name)]] = certificate["subject"]
    return str(name)
