"""`spline dev` with a second pool, a second gateway, two portals and an API with TLS."""

import json
import os
import socket
import subprocess
import time
from collections.abc import Callable
from contextlib import ExitStack
from pathlib import Path
from typing import Any

WAIT_SECONDS = 120
# What a guest of qemu/run-guest calls this host's loopback. Only the guest connects to it.
LOOPBACK_IN_GUEST = "10.0.2.2"


def wait_until(what: str, is_reached: Callable[[], object]) -> None:
    deadline = time.monotonic() + WAIT_SECONDS
    while not is_reached():
        assert time.monotonic() < deadline, f"waited in vain until {what}"
        time.sleep(0.1)


def free_port() -> int:
    with socket.create_server(("127.0.0.1", 0)) as listener:
        return int(listener.getsockname()[1])


def stop(process: "subprocess.Popen[Any]") -> None:
    process.terminate()
    process.wait(WAIT_SECONDS)


class Cluster:
    def __init__(self, directory: Path, cleanup: ExitStack) -> None:
        self._dir, self._cleanup = directory, cleanup

        self._spawn("dev", "spline", "dev", "--json", "--dir", str(directory / "dev"))
        output = directory / "dev.out"
        wait_until("the cluster runs", lambda: output.read_text().endswith("}\n"))
        dev = json.loads(output.read_text())
        self._mds, self.api_url = dev["mds"], dev["api"]
        self._environment = os.environ | {
            "SPLINE_MDS": dev["mds"],
            "SPLINE_GATEWAY": dev["gateway"],
            "SPLINE_GATEWAY_ADMIN": dev["gateway_admin"],
            "SPLINE_RUNTIME_DIR": dev["runtime_dir"],
            "SPLINE_TRUST_DIR": f"{directory}/trust",
        }

        disk = {"data_dir": f"{directory}/fast", "class": "fast", "zone": "z1", "spare_chunks": 2}
        self._serve("fast", "chunkserver", listen=f"127.0.0.1:{free_port()}", **disk)
        pool = ("pool", "create", "fast", "--class", "fast", "--replicas", "1")
        wait_until("the pool is made", lambda: self.succeeds(*pool))

        link = f"{directory}/gateway.sock"
        self._serve("gateway", "gateway", link_socket=link, admin_listen="", admin_socket="")
        self._gateways = {f"{LOOPBACK_IN_GUEST}:{free_port()}": it for it in (dev["gateway"], link)}
        self.portals = {address: self.start_portal(address) for address in self._gateways}

    def start_portal(self, address: str) -> "subprocess.Popen[bytes]":
        listen, link = address.replace(LOOPBACK_IN_GUEST, "127.0.0.1"), self._gateways[address]
        return self._serve(address, "nvme", listen=listen, advertise=address, gateway_socket=link)

    def start_tls_api(self) -> tuple["subprocess.Popen[bytes]", str, str]:
        """Returns the process, its URL and the file with its certificate."""
        certificate, key = f"{self._dir}/api.crt", f"{self._dir}/api.key"
        request = "openssl req -x509 -nodes -subj /CN=api -addext subjectAltName=IP:127.0.0.1"
        command = [*request.split(), "-out", certificate, "-keyout", key]
        subprocess.run(command, check=True, capture_output=True)

        listen = f"127.0.0.1:{free_port()}"
        process = self._serve("api", "api", listen=listen, tls_certificate=certificate, tls_key=key)
        return process, f"https://{listen}", certificate

    def spline(self, *arguments: str) -> Any:
        done = self._run("spline", "--json", *arguments)
        assert done.returncode == 0, done
        return json.loads(done.stdout)

    def succeeds(self, *arguments: str) -> bool:
        return self._run("spline", *arguments).returncode == 0

    def token(self, name: str, *flags: str) -> str:
        return self._run("spline", "token", "add", name, *flags).stdout.strip()

    def write(self, volume: str, pattern: int) -> None:
        self._io(volume, f"write -P {pattern} 0 1M")

    def verify(self, volume: str, pattern: int, offset: int = 0) -> None:
        self._io(volume, f"read -P {pattern} {offset} 1M")

    def _io(self, volume: str, command: str) -> None:
        path = f"{self._dir}/io.sock"
        self.spline("nbd", "export", volume, "--socket", path)
        try:
            done = self._run("qemu-io", "-f", "raw", "-c", command, f"nbd:unix:{path}")
            assert done.returncode == 0, done
        finally:
            self.spline("nbd", "rm", volume)
        wait_until("it is closed", lambda: not self.spline("volume", "info", volume)["session"])

    def _run(self, *command: str) -> "subprocess.CompletedProcess[str]":
        return subprocess.run(
            command, env=self._environment, capture_output=True, text=True, timeout=WAIT_SECONDS
        )

    def _serve(self, name: str, kind: str, **settings: object) -> "subprocess.Popen[bytes]":
        settings |= {"mds": [self._mds], "metrics_listen": "", "trust_dir": f"{self._dir}/trust"}
        config, pid = self._dir / f"{name}.toml", self._dir / f"{name}.pid"
        config.write_text("".join(f"{key} = {json.dumps(it)}\n" for key, it in settings.items()))

        pid.unlink(missing_ok=True)
        process = self._spawn(name, f"spline-{kind}", f"--config={config}", f"--pid-file={pid}")
        wait_until(f"{name} serves", lambda: pid.exists() or process.poll() is not None)
        assert process.poll() is None, (self._dir / f"{name}.log").read_text()
        return process

    def _spawn(self, name: str, *command: str) -> "subprocess.Popen[bytes]":
        out, log = self._dir / f"{name}.out", self._dir / f"{name}.log"
        with out.open("a") as stdout, log.open("a") as stderr:
            tied = ["setpriv", "--pdeathsig", "TERM", "--", *command]
            process = subprocess.Popen(tied, stdout=stdout, stderr=stderr)
        self._cleanup.callback(stop, process)
        return process
