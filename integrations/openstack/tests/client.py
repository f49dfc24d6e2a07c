"""The client against a stand-in for the API. Needs no cluster."""

import json
import ssl
import subprocess
import tempfile
import threading
import unittest
from contextlib import suppress
from http import HTTPStatus
from http.server import BaseHTTPRequestHandler, HTTPServer
from pathlib import Path
from unittest import mock
from urllib.parse import unquote

from spline_cinder.client import Client
from spline_cinder.transport import ApiError, Transport

POLL_SECONDS = 0.01


class ClientTest(unittest.TestCase):
    def setUp(self) -> None:
        directory = tempfile.TemporaryDirectory()
        self.addCleanup(directory.cleanup)
        self.dir = Path(directory.name)
        self.paths: list[str] = []
        self.problem: str | None = None

        once = mock.patch("spline_cinder.transport.RETRY_SECONDS", 0)
        once.start()
        self.addCleanup(once.stop)

    def serve(self, tls: ssl.SSLContext | None = None) -> str:
        test = self

        class Handler(BaseHTTPRequestHandler):
            def handle(self) -> None:
                # The client may refuse the certificate.
                with suppress(ssl.SSLError):
                    super().handle()

            def do_DELETE(self) -> None:
                # As nginx does below a prefix.
                path, _, query = self.path.partition("?")
                test.paths.append(f"{unquote(path)}?{query}")

                body = json.dumps({"code": test.problem, "detail": ""}) if test.problem else ""
                self.send_response_only(HTTPStatus.NOT_FOUND if body else HTTPStatus.NO_CONTENT)
                self.send_header("Content-Type", "application/problem+json")
                self.send_header("Content-Length", str(len(body)))
                self.end_headers()
                self.wfile.write(body.encode())

        server = HTTPServer(("127.0.0.1", 0), Handler)
        if tls:
            server.socket = tls.wrap_socket(server.socket, server_side=True)
        threading.Thread(target=server.serve_forever, args=[POLL_SECONDS], daemon=True).start()
        self.addCleanup(server.server_close)
        self.addCleanup(server.shutdown)
        return f"{'https' if tls else 'http'}://127.0.0.1:{server.server_port}"

    def self_signed(self, name: str) -> ssl.SSLContext:
        """With one subject for all and no key identifier, as older APIs have made them."""
        certificate, key = self.dir / f"{name}.crt", self.dir / f"{name}.key"
        request = (
            "openssl req -x509 -nodes -config /dev/null -subj /CN=same -newkey ec "
            "-pkeyopt ec_paramgen_curve:P-256 -addext subjectAltName=IP:127.0.0.1 "
            "-addext subjectKeyIdentifier=none -addext authorityKeyIdentifier=none"
        )
        command = [*request.split(), "-out", str(certificate), "-keyout", str(key)]
        subprocess.run(command, check=True, capture_output=True)

        tls = ssl.SSLContext(ssl.PROTOCOL_TLS_SERVER)
        tls.load_cert_chain(certificate, key)
        return tls

    def test_each_listed_certificate_is_trusted_and_no_other(self) -> None:
        urls = {name: self.serve(self.self_signed(name)) for name in ("a", "b", "other")}
        trusted = self.dir / "trusted.pem"
        trusted.write_text("".join((self.dir / f"{name}.crt").read_text() for name in "ab"))

        for name in "ab":
            Client(Transport([urls[name]], "token", str(trusted))).delete("v")
        with self.assertRaisesRegex(ApiError, "CERTIFICATE_VERIFY_FAILED"):
            Client(Transport([urls["other"]], "token", str(trusted))).delete("v")

    def test_names_pass_a_proxy_that_decodes_the_path(self) -> None:
        client = Client(Transport([self.serve()], "token", None))
        client.delete("c/v")
        client.delete_snapshot("c/v@s")
        client.deny("c/v", "nqn.a")
        client.unexport("c/v", force=True)

        expected = [
            "/api/v1/volumes/-?name=c%2Fv&snapshots=delete",
            "/api/v1/snapshots/-?name=c%2Fv%40s",
            "/api/v1/volumes/-/nvme/hosts/nqn.a?name=c%2Fv",
            "/api/v1/volumes/-/nvme?name=c%2Fv&force=true",
        ]
        self.assertEqual(self.paths, expected)

    def test_an_unknown_route_is_not_a_missing_object(self) -> None:
        client = Client(Transport([self.serve()], "token", None))
        self.problem = "not_found"
        client.delete_snapshot("c/v@s")

        self.problem = "no_route"
        with self.assertRaisesRegex(ApiError, "no_route"):
            client.delete_snapshot("c/v@s")
