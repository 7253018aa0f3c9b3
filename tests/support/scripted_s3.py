"""A small S3 server that has a region, and can use TLS or fail on demand."""

import ssl
from contextlib import contextmanager
from http.server import BaseHTTPRequestHandler, ThreadingHTTPServer
from io import BytesIO
from threading import Thread
from urllib.parse import parse_qs, unquote, urlsplit

REGION = "eu-west-1"
PART_BYTES = 1 << 10
# Each use of a `Bucket` that holds "file", and whose parts have `PART_BYTES`.
OPERATIONS = {
    "list": lambda bucket: bucket.list(),
    "exists": lambda bucket: bucket.exists("file"),
    "read": lambda bucket: bucket.open("file").read(),
    "put": lambda bucket: bucket.put("new", BytesIO(b"new")),
    "multipart": lambda bucket: bucket.put("new", BytesIO(bytes(3 * PART_BYTES))),
    "delete": lambda bucket: bucket.delete(["file"]),
}


class ScriptedS3(ThreadingHTTPServer):
    """Serves path-style buckets. It also responds to requests that are meant for a proxy."""

    def __init__(self, issued=None):
        super().__init__(("127.0.0.1", 0), _Handler)
        self.url = f"{'https' if issued else 'http'}://127.0.0.1:{self.server_port}"
        if issued:
            context = ssl.SSLContext(ssl.PROTOCOL_TLS_SERVER)
            context.load_cert_chain(issued.cert, issued.key)
            self.socket = context.wrap_socket(self.socket, server_side=True)
        self.objects = {}  # by "BUCKET/KEY"
        self.parts = {}
        self.regions = {}  # of the buckets that are not in `REGION`
        self.wrong_region = (301, "PermanentRedirect")  # the response to a signature for another
        self.unsigned = None  # the status and headers for unsigned requests, instead of S3's
        self.fault = lambda _method, _target: None  # returns a status and a code, or None
        self.requests = []  # the method, the target and the signature's region of each
        self.credentials = set()  # the schemes of those that it has received


class _Handler(BaseHTTPRequestHandler):
    def serve(self):
        server, url = self.server, urlsplit(self.path)
        body = self.rfile.read(int(self.headers.get("Content-Length", 0)))
        scope = self.headers.get("Authorization", "").split("/")
        signed_for = scope[2] if len(scope) > 2 else None
        server.requests.append((self.command, self.path, signed_for))
        for header in ("Authorization", "Proxy-Authorization"):
            server.credentials.update(self.headers.get(header, "").split()[:1])
        name = unquote(url.path).strip("/")
        region = server.regions.get(name.partition("/")[0], REGION)
        if signed_for is None:
            status, headers = server.unsigned or (403, {"x-amz-bucket-region": region})
            self.respond(status, b"", headers)
        elif signed_for != region:
            self.refuse(*server.wrong_region)
        elif fault := server.fault(self.command, self.path):
            self.refuse(*fault)
        else:
            self.respond(*self.perform(name, parse_qs(url.query, keep_blank_values=True), body))

    do_GET = do_HEAD = do_PUT = do_POST = do_DELETE = serve  # noqa: N815 - the library's names

    def perform(self, name, query, body):
        objects, parts = self.server.objects, self.server.parts
        response = ""
        if "list-type" in query:
            response = "".join(
                f"<Contents><Key>{each.partition('/')[2]}</Key><Size>{len(content)}</Size>"
                "<LastModified>2026-01-01T00:00:00Z</LastModified></Contents>"
                for each, content in sorted(objects.items())
                if each.startswith(f"{name}/{query.get('prefix', [''])[0]}")
            )
        elif "uploads" in query:
            response = "<UploadId>1</UploadId>"
        elif "partNumber" in query:
            parts[int(query["partNumber"][0])] = body
        elif self.command == "POST":
            objects[name] = b"".join(parts.pop(number) for number in sorted(parts))
            response = "<ETag>e</ETag>"
        elif self.command == "PUT":
            objects[name] = body
        elif name not in objects:
            return 404, b""
        elif self.command == "DELETE":
            del objects[name]
        elif self.command == "HEAD":
            return 200, objects[name]
        else:
            first, last = map(int, self.headers["Range"].removeprefix("bytes=").split("-"))
            headers = {"Content-Range": f"bytes {first}-{last}/{len(objects[name])}"}
            return 206, objects[name][first : last + 1], headers
        return 200, f"<Result>{response}</Result>".encode()

    def refuse(self, status, code):
        body = f"<Error><Code>{code}</Code><Message>No.</Message></Error>" if code else ""
        self.respond(status, body.encode())

    def respond(self, status, body, headers=None):
        self.send_response(status)
        self.send_header("Content-Length", str(len(body)))
        self.send_header("ETag", '"e"')
        self.send_header("Last-Modified", "Thu, 01 Jan 2026 00:00:00 GMT")
        for header in (headers or {}).items():
            self.send_header(*header)
        self.end_headers()
        if self.command != "HEAD":
            self.wfile.write(body)

    def log_message(self, *_arguments):
        pass


@contextmanager
def scripted_s3(monkeypatch, issued=None):
    """Yield a running server, and configure the environment correctly for it, but for its CA."""
    with ScriptedS3(issued) as server:
        Thread(target=server.serve_forever, args=(0.01,), daemon=True).start()
        monkeypatch.setenv("AWS_ENDPOINT_URL", server.url)
        monkeypatch.setenv("AWS_ACCESS_KEY_ID", "test")
        monkeypatch.setenv("AWS_SECRET_ACCESS_KEY", "testtest")
        monkeypatch.setenv("AWS_REGION", REGION)
        monkeypatch.delenv("AWS_CA_BUNDLE", raising=False)
        try:
            yield server
        finally:
            server.shutdown()
