"""Which volumes and snapshots Cinder may take over. Called by `driver`; makes no request."""

from .client import SnapshotInfo, VolumeInfo

GIB = 1 << 30
# Marks what Cinder manages. The name cannot, because it stays when Cinder lets go.
LABEL = "cinder"
MANAGED = {LABEL: "managed"}
UNMANAGED = {LABEL: None}


def size_gib(found: VolumeInfo | SnapshotInfo) -> int:
    return (found["size_bytes"] + GIB - 1) // GIB


def volume_obstacle(volume: VolumeInfo) -> str | None:
    if LABEL in volume["labels"]:
        return f"it is managed already, as its label {LABEL} says"
    # An API of an older release has no kinds.
    if volume.get("kind") == "filesystem":
        return "it is a shared file system"
    if volume["session"]:
        return "it is open; end its exports"
    if volume["moved_to"] or volume["moving_from"]:
        return "it has moved, or is the target of an unfinished move"
    if volume["block_size"] != 512:
        return f"its blocks have {volume['block_size']} bytes, but guests are told 512"
    return None


def snapshot_obstacle(snapshot: SnapshotInfo) -> str | None:
    if LABEL in snapshot["labels"]:
        return f"it is managed already, as its label {LABEL} says"
    if snapshot["scheduled"]:
        return "its schedule will delete it"
    return None


def entry(
    found: VolumeInfo | SnapshotInfo, obstacle: str | None, cinder_id: str | None
) -> dict[str, object]:
    """A line of `cinder manageable-list` or `snapshot-manageable-list`."""
    return {
        "reference": {"source-name": found["name"]},
        "size": size_gib(found),
        "safe_to_manage": obstacle is None,
        "reason_not_safe": obstacle,
        "cinder_id": cinder_id,
        "extra_info": None,
    }
