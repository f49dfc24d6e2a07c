"""Describes an export to os-brick's connector `nvmeof`. Called by `driver`."""

from .client import Export


def describe(export: Export) -> dict[str, object]:
    # Without multipath, os-brick connects only to the first portal that answers.
    portals = sorted(export["portals"], key=lambda portal: portal["state"] != "serving")
    addresses = (portal["address"].rsplit(":", 1) for portal in portals)
    data = {
        "target_nqn": export["nqn"],
        "vol_uuid": export["uuid"],
        "portals": [(ip.strip("[]"), int(port), "tcp") for ip, port in addresses],
        "discard": True,
    }
    return {"driver_volume_type": "nvmeof", "data": data}
