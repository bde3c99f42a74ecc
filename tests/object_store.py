"""A real S3 server on this machine, which can be told to refuse what should change something in it."""

from __future__ import annotations

import logging
import threading
from collections.abc import Callable, Collection, Iterable, Iterator
from contextlib import contextmanager
from typing import Any
from urllib.request import Request, urlopen

import s3fs  # type: ignore[import-untyped]
from moto.moto_server.werkzeug_app import DomainDispatcherApplication, create_backend_app
from werkzeug.serving import make_server

BUCKET = "runs"


class ObjectStore:
    """Counts the uploads, copies and deletions that a server is asked for, and refuses some.

    Args:
        server: as WSGI wants it.

    Attributes:
        count: those so far.
        requests: the method and path of every request so far, including reads.
        refused: numbers of those that are refused, from 0.
        environment: variables that lead ``s3://runs/...`` here.
    """

    def __init__(self, server: Callable[..., Iterable[bytes]]) -> None:
        self.server, self.count = server, 0
        self.requests: list[str] = []
        self.refused: Collection[int] = ()
        self.environment = {
            "AWS_ACCESS_KEY_ID": "anybody",
            "AWS_SECRET_ACCESS_KEY": "anything",
            "AWS_DEFAULT_REGION": "us-east-1",
            "AWS_EC2_METADATA_DISABLED": "true",
        }

    def __call__(self, environ: dict[str, Any], start_response: Callable[..., Any]) -> Iterable[bytes]:
        self.requests.append(f"{environ['REQUEST_METHOD']} {environ['PATH_INFO']}")
        if environ["REQUEST_METHOD"] not in ("GET", "HEAD"):
            number, self.count = self.count, self.count + 1
            if number in self.refused:
                environ["wsgi.input"].read(int(environ.get("CONTENT_LENGTH") or 0))
                start_response("403 Forbidden", [("Content-Type", "application/xml")])
                return [b"<Error><Code>AccessDenied</Code><Message>refused by the test</Message></Error>"]
        return self.server(environ, start_response)


@contextmanager
def object_store() -> Iterator[ObjectStore]:
    """A server with an empty bucket, in threads of this process."""
    logging.getLogger("werkzeug").setLevel(logging.ERROR)  # else it writes a line for each request
    store = ObjectStore(DomainDispatcherApplication(create_backend_app))
    server = make_server("127.0.0.1", 0, store, threaded=True)
    thread = threading.Thread(target=server.serve_forever)
    thread.start()
    store.environment["AWS_ENDPOINT_URL"] = endpoint = f"http://127.0.0.1:{server.port}"
    try:
        urlopen(Request(f"{endpoint}/{BUCKET}", method="PUT")).close()
        yield store
    finally:
        server.shutdown()
        thread.join()
        server.server_close()
        s3fs.S3FileSystem.clear_instance_cache()  # whose connections lead here
