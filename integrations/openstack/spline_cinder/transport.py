"""Requests to spline-api, repeated at its other servers. Called by `client`; knows no route."""

import json
import ssl
import time
from collections.abc import Iterator, Sequence
from contextlib import closing, contextmanager
from http import HTTPStatus
from http.client import HTTPConnection, HTTPException, HTTPSConnection
from typing import Any
from urllib.parse import SplitResult, urlsplit

from cinder import exception

CONNECT_SECONDS = 5
ANSWER_SECONDS = 40
# Longer than an election, and shorter than the minute for which Cinder waits for its services.
RETRY_SECONDS = 45
PAUSE_SECONDS = 0.5
ANSWER_BYTES_MAX = 16 << 20


class ApiError(exception.VolumeBackendAPIException):  # type: ignore[misc]
    """A failed request. `problem` is the API's `code`; Cinder uses that name for the status."""

    def __init__(self, problem: str, detail: str) -> None:
        super().__init__(data=f"{detail} ({problem})")
        self.problem = problem


@contextmanager
def unless_gone() -> Iterator[None]:
    """Ends the block without an error if something does not exist."""
    try:
        yield
    except ApiError as error:
        if error.problem != "not_found":
            raise


class Transport:
    def __init__(self, urls: Sequence[str], token: str, ca_file: str | None) -> None:
        self._servers = [urlsplit(url.rstrip("/")) for url in urls]
        self._current = 0
        self._headers = {"Authorization": f"Bearer {token}", "Content-Type": "application/json"}
        self._tls = ssl.create_default_context(cafile=ca_file)
        # Otherwise OpenSSL tries only the first of several self-signed ones with the same subject.
        self._tls.verify_flags |= ssl.VERIFY_X509_PARTIAL_CHAIN

        for server in self._servers:
            if server.scheme not in ("http", "https") or not server.hostname:
                reason = f"write spline_api_urls as https://HOST:PORT: url={server.geturl()}"
                raise exception.InvalidInput(reason=reason)

    def call(self, method: str, path: str, body: object = None) -> Any:
        """Returns the answer's JSON. The request must be one that may be repeated."""
        deadline = time.monotonic() + RETRY_SECONDS
        while True:
            at = self._current
            try:
                return self._send(self._servers[at], method, path, body, deadline)
            except (OSError, HTTPException, ValueError) as error:
                self._current = (at + 1) % len(self._servers)
                if time.monotonic() > deadline:
                    url = self._servers[at].geturl()
                    detail = f"no spline-api serves {method} {path}: url={url} error={error}"
                    raise ApiError("unavailable", detail) from error
            time.sleep(PAUSE_SECONDS)

    def _send(
        self, server: SplitResult, method: str, path: str, body: object, deadline: float
    ) -> Any:
        connection = (
            HTTPSConnection(server.netloc, timeout=CONNECT_SECONDS, context=self._tls)
            if server.scheme == "https"
            else HTTPConnection(server.netloc, timeout=CONNECT_SECONDS)
        )
        with closing(connection):
            text = None if body is None else json.dumps(body)
            connection.request(method, f"{server.path}/api/v1{path}", text, self._headers)
            left = max(deadline - time.monotonic(), CONNECT_SECONDS)
            connection.sock.settimeout(min(ANSWER_SECONDS, left))
            response = connection.getresponse()
            answer = response.read(ANSWER_BYTES_MAX)

        if response.status == HTTPStatus.NO_CONTENT:
            return None
        if response.status < HTTPStatus.MULTIPLE_CHOICES:
            return json.loads(answer)

        # The 404 of a proxy does not mean that a volume is gone.
        is_problem = response.headers.get_content_type() == "application/problem+json"
        if not is_problem or response.status == HTTPStatus.SERVICE_UNAVAILABLE:
            raise HTTPException(f"{response.status} {answer[:300]!r}")
        problem = json.loads(answer)
        raise ApiError(problem["code"], problem["detail"])
