"""A guest that plays a compute host: it runs `brick_agent`, and gets its calls from here."""

import json
import os
import subprocess
import uuid
from contextlib import ExitStack
from pathlib import Path
from typing import Any

from .cluster import stop

HERE = Path(__file__).resolve().parent
LIFE_SECONDS = 900
SCRIPT = """set -e
modprobe nvme-tcp
mount LABEL=brick /mnt
for dir in dev proc sys; do mount --rbind /$dir /mnt/$dir; done
cat >/mnt/agent.py <<'END'
{agent}
END
exec chroot /mnt python3 /agent.py
"""


class ComputeHost:
    def __init__(self, directory: Path, cleanup: ExitStack) -> None:
        script = directory / "guest.sh"
        script.write_text(SCRIPT.format(agent=(HERE / "brick_agent.py").read_text()))
        disk = f"file={os.environ['SPLINE_BRICK_DISK']},if=virtio,format=raw,snapshot=on"
        command = [
            f"{HERE.parents[2]}/qemu/run-guest",
            f"--timeout={LIFE_SECONDS}",
            f"--serial={directory}/guest.log",
            *(f"--qemu-argument={it}" for it in ("-drive", disk, "-uuid", uuid.uuid4())),
            str(script),
        ]
        self._guest = subprocess.Popen(
            command, stdin=subprocess.PIPE, stdout=subprocess.PIPE, text=True
        )
        cleanup.callback(stop, self._guest)

    def call(self, function: str, *arguments: object) -> Any:
        assert self._guest.stdin and self._guest.stdout
        print(json.dumps([function, *arguments]), file=self._guest.stdin, flush=True)

        said = ""
        for line in self._guest.stdout:
            if line.startswith("result "):
                return json.loads(line.removeprefix("result "))
            said += line
        raise AssertionError(f"the guest has ended in {function}:\n{said}")
