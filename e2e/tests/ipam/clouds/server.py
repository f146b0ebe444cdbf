# SPDX-License-Identifier: Apache-2.0
"""The HTTP server of the doubles. `GET /report` lists the operations that were called, and the failed checks."""

import json
import traceback
from collections.abc import Callable
from dataclasses import dataclass, field
from http.server import BaseHTTPRequestHandler, HTTPServer
from typing import Any
from urllib.parse import parse_qsl, urlsplit

type Json = dict[str, Any]

operations: set[str] = set()


@dataclass
class Request:
    client: str
    method: str
    path: str
    query: dict[str, str]
    headers: dict[str, str]
    body: bytes


@dataclass
class Response:
    body: Json | str
    status: int = 200
    headers: dict[str, str] = field(default_factory=dict)


def serve(handle: Callable[[Request], Response]) -> None:
    """Listens on all addresses of the test's namespace, which has no route out."""
    violations: list[str] = []

    def respond(request: Request) -> Response:
        if request.path == "/report":
            return Response({"operations": sorted(operations), "violations": violations})
        try:
            return handle(request)
        except Exception:
            violations.append(f"{request.method} {request.path} {request.query}: {traceback.format_exc()}")
            return Response({}, 400)

    class Handler(BaseHTTPRequestHandler):
        def do_GET(self) -> None:
            url = urlsplit(self.path)
            headers = {name.lower(): value for name, value in self.headers.items()}
            body = self.rfile.read(int(headers.get("content-length", 0)))
            response = respond(Request(self.client_address[0], self.command, url.path, dict(parse_qsl(url.query)), headers, body))

            self.send_response(response.status)
            for name, value in response.headers.items():
                self.send_header(name, value)
            self.end_headers()
            self.wfile.write((response.body if isinstance(response.body, str) else json.dumps(response.body)).encode())

        do_PUT = do_POST = do_GET

    HTTPServer(("", 5000), Handler).serve_forever()
