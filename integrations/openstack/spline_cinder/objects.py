"""The parts of Cinder's objects that the driver reads, for the type checker."""

from typing import Protocol, TypedDict


class Volume(Protocol):
    id: str
    name: str
    host: str
    status: str
    size: int  # GiB
    volume_type_id: str | None
    source_volid: str | None


class Snapshot(Protocol):
    id: str
    name: str
    volume: Volume
    provider_location: str | None


class Identified(Protocol):
    """A group, a group's snapshot or a volume type."""

    id: str


class Connector(TypedDict, total=False):
    """What os-brick says about a host, the mode of the attachment, and the driver's marks."""

    host: str
    nqn: str
    mode: str
    multipath: bool
    nvme_native_multipath: bool
    spline_attachment: str
    spline_ended: bool
