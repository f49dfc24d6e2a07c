"""Runs in the guest, and calls os-brick as Nova does. Each line of input is one call, as JSON."""

import json
import logging
import mmap
import os
import sys
from pathlib import Path

from os_brick import privileged
from os_brick.initiator import connector
from oslo_config import cfg

MIB = 1 << 20


def properties() -> object:
    return connector.get_connector_properties("env", "10.0.2.15", True, False, host="compute")


def write(path: str, pattern: int, offset: int) -> None:
    device = os.open(path, os.O_WRONLY | os.O_DIRECT | os.O_SYNC)
    with mmap.mmap(-1, MIB) as aligned:
        aligned.write(bytes([pattern]) * MIB)
        assert os.pwrite(device, aligned, offset) == MIB
    os.close(device)


def patterns(path: str, offset: int) -> list[int]:
    device = os.open(path, os.O_RDONLY | os.O_DIRECT)
    with mmap.mmap(-1, MIB) as aligned:
        assert os.preadv(device, [aligned], offset) == MIB
        os.close(device)
        return sorted(set(aligned.read()))


def controllers() -> list[str]:
    return [state.read_text().strip() for state in Path("/sys/class/nvme").glob("*/state")]


def main() -> None:
    logging.basicConfig(level=logging.DEBUG)
    cfg.CONF.set_override("lock_path", "/tmp", "os_brick")
    privileged.default.set_client_mode(False)
    brick = connector.InitiatorConnector.factory("NVMEOF", "env", use_multipath=True)

    for line in sys.stdin:
        name, *arguments = json.loads(line)
        function = globals().get(name) or getattr(brick, name)
        print("result", json.dumps(function(*arguments)), flush=True)


if __name__ == "__main__":
    main()
