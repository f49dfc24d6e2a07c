"""Turns the QoS specs of a volume type into Spline's limits. Called by `driver`."""

from cinder import exception
from cinder.volume import volume_types

LIMITS = {"total_iops_sec": "iops", "total_bytes_sec": "bandwidth_bytes", "burst_ms": "burst_ms"}


def limits(type_id: str | None) -> dict[str, int]:
    qos = volume_types.get_volume_type_qos_specs(type_id)["qos_specs"] if type_id else None
    if not qos or qos["consumer"] == "front-end":
        return {}

    found = {}
    for key, value in qos["specs"].items():
        if key not in LIMITS and qos["consumer"] == "both":
            continue
        if key not in LIMITS or not value.isdecimal():
            reason = f"Spline takes whole numbers for {', '.join(LIMITS)}: {key}={value}"
            raise exception.InvalidQoSSpecs(reason=reason)
        if int(value):
            found[LIMITS[key]] = int(value)
    return found
