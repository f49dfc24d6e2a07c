"""Asks Cinder's API for each operation, and looks at the cluster for its effect."""

import tempfile
import uuid
from contextlib import ExitStack
from pathlib import Path
from typing import Any
from unittest import TestCase, addModuleCleanup, mock

from cinder import exception
from cinder.interface import volume_driver
from cinder.volume import configuration
from oslo_config import cfg

from spline_cinder.driver import SplineDriver
from spline_cinder.manageable import MANAGED
from spline_cinder.options import OPTIONS

from .cloud import HOST, Cloud, RefusedError
from .cluster import Cluster, stop, wait_until
from .compute_host import ComputeHost

GIB = 1 << 30
TRUE = "<is> True"

directory: Path
cluster: Cluster
cloud: Cloud


def setUpModule() -> None:
    global directory, cluster, cloud
    directory = Path(tempfile.mkdtemp(prefix="spline-cinder-"))
    print(f"logs: {directory}", flush=True)

    cleanup = ExitStack()
    addModuleCleanup(cleanup.close)
    cleanup.callback(remove_all_but_logs)
    cluster = Cluster(directory, cleanup)
    cluster.spline("tenant", "add", "cinder", "--size", "1T")
    token = cluster.token("cinder", "--role", "operator", "--tenant", "cinder")
    cloud = Cloud(directory, cluster.api_url, token, cleanup)


def remove_all_but_logs() -> None:
    for path in directory.rglob("*"):
        if not path.is_dir() and path.suffix != ".log":
            path.unlink()


def name(volume: str) -> str:
    return f"cinder/volume-{volume}"


def info(volume: str) -> Any:
    return cluster.spline("volume", "info", name(volume))


def exists(volume: str) -> bool:
    return any(it["name"] == name(volume) for it in cluster.spline("volume", "ls"))


def snapshots(volume: str, *flags: str) -> Any:
    return cluster.spline("snapshot", "ls", name(volume), *flags)


def export(volume: str) -> Any:
    return next((it for it in cluster.spline("nvme", "ls") if it["volume"] == name(volume)), None)


def hosts(volume: str) -> list[str]:
    return sorted(host["nqn"].rsplit(":")[-1] for host in export(volume)["hosts"])


def written(pattern: int, **fields: Any) -> str:
    volume = cloud.create("volume", size=1, **fields)
    cluster.write(name(volume), pattern)
    return volume


def volume_type(qos: dict[str, str] | None = None, **specs: str) -> str:
    fields = {"name": str(uuid.uuid4()), "extra_specs": {"spline_pool": "default", **specs}}
    made: str = cloud.call("POST", "types", volume_type=fields)["volume_type"]["id"]
    if qos:
        qos_id = cloud.call("POST", "qos-specs", qos_specs={"name": made, **qos})["qos_specs"]["id"]
        cloud.call("GET", f"qos-specs/{qos_id}/associate?vol_type_id={made}")
    return made


def connector(host: str) -> dict[str, str]:
    return {"host": host, "nqn": f"nqn.2014-08.org.example:{host}"}


def attach(volume: str, properties: object, migrating: str | None = None) -> Any:
    """Reserves first and names the host later, except for the destination of a migration."""
    fields = {"volume_uuid": volume, "instance_uuid": migrating or str(uuid.uuid4())}
    host = {"connector": properties}
    if migrating:
        made = cloud.call("POST", "attachments", attachment=fields | host)["attachment"]
    else:
        reserved = cloud.call("POST", "attachments", attachment=fields)["attachment"]
        made = cloud.call("PUT", f"attachments/{reserved['id']}", attachment=host)["attachment"]

    cloud.call("POST", f"attachments/{made['id']}/action", **{"os-complete": None})
    return made


def detach(attachment: Any) -> None:
    cloud.call("DELETE", f"attachments/{attachment['id']}")


class Volumes(TestCase):
    def test_create_extend_delete(self) -> None:
        volume = written(1)
        cloud.act(volume, "os-extend", new_size=3)
        self.assertEqual(info(volume)["size_bytes"], 3 * GIB)
        cluster.verify(name(volume), 1)

        cloud.delete("volume", volume)
        self.assertFalse(exists(volume))

    def test_what_is_gone_can_be_deleted(self) -> None:
        volume = cloud.create("volume", size=1)
        snapshot = cloud.create("snapshot", volume_id=volume)
        cluster.spline("volume", "rm", name(volume), "--snapshots", "delete", "--yes")

        cloud.delete("snapshot", snapshot)
        cloud.delete("volume", volume)

    def test_clones_outlive_a_revert_and_their_sources(self) -> None:
        volume = written(1)
        snapshot = cloud.create("snapshot", volume_id=volume)
        cluster.write(name(volume), 2)
        old = cloud.create("volume", snapshot_id=snapshot, size=2)
        new = cloud.create("volume", source_volid=volume, size=3)
        self.assertEqual([info(it)["size_bytes"] for it in (old, new)], [2 * GIB, 3 * GIB])

        cloud.act(volume, "revert", snapshot_id=snapshot)
        cloud.settle("snapshot", snapshot)
        cluster.verify(name(volume), 1)

        cloud.delete("snapshot", snapshot)
        self.assertEqual(snapshots(volume), [])
        cloud.delete("volume", volume)
        cluster.verify(name(old), 1)
        cluster.verify(name(new), 2)

    def test_a_type_chooses_the_pool(self) -> None:
        for pool in ("default", "fast"):
            volume = written(1, volume_type=volume_type(spline_pool=pool))
            self.assertEqual(info(volume)["pool"], pool)

    def test_limits_follow_the_type(self) -> None:
        qos = {"total_iops_sec": "500", "total_bytes_sec": "10485760", "burst_ms": "2000"}
        limits = {"iops": 500, "bandwidth_bytes": 10 << 20, "burst_ms": 2000}
        volume = cloud.create("volume", size=1, volume_type=volume_type(qos))
        clone = cloud.create("volume", source_volid=volume)
        self.assertEqual([info(it)["limits"] for it in (volume, clone)], [limits, limits])

        cloud.act(volume, "os-retype", new_type=volume_type(qos | {"consumer": "front-end"}))
        self.assertEqual(info(volume)["limits"], dict.fromkeys(limits))

        both = qos | {"consumer": "both", "read_iops_sec": "1"}
        cloud.act(volume, "os-retype", new_type=volume_type(both))
        self.assertEqual(info(volume)["limits"], limits)

    def test_limits_that_would_not_hold_are_refused(self) -> None:
        for qos in ({"read_iops_sec": "5"}, {"burst_ms": "many"}, {"total_iops_sec": "9" * 12}):
            volume = cloud.create("volume", "error", size=1, volume_type=volume_type(qos))
            self.assertFalse(exists(volume))


class Groups(TestCase):
    def test_consistent(self) -> None:
        instants = self.snapshot_and_copy({"consistent_group_snapshot_enabled": TRUE})
        self.assertEqual(len(instants), 1)

    def test_generic(self) -> None:
        self.snapshot_and_copy({})

    def snapshot_and_copy(self, specs: dict[str, str]) -> set[int]:
        """Returns the times of the members' snapshots."""
        fields = {"name": str(uuid.uuid4()), "group_specs": specs}
        group_type = cloud.call("POST", "group_types", group_type=fields)["group_type"]["id"]
        kind = volume_type()
        group = cloud.create("group", group_type=group_type, volume_types=[kind])
        first, second = written(1, volume_type=kind, group_id=group), written(2, volume_type=kind)
        cloud.call("PUT", f"groups/{group}", group={"add_volumes": second})
        cloud.settle("group", group)

        cut = cloud.create("group_snapshot", group_id=group)
        instants = {snapshots(it)[0]["created_unix_ms"] for it in (first, second)}
        cluster.write(name(first), 3)
        self.verify_copy({first: 1, second: 2}, group_snapshot_id=cut)
        self.verify_copy({first: 3, second: 2}, source_group_id=group)

        cloud.delete("group_snapshot", cut)
        self.assertEqual(snapshots(first) + snapshots(second), [])
        cloud.call("POST", f"groups/{group}/action", delete={"delete-volumes": True})
        cloud.settle("group", group, "gone")
        self.assertFalse(exists(first) or exists(second))
        return instants

    def verify_copy(self, patterns: dict[str, int], **source: str) -> None:
        group = cloud.call("POST", "groups/action", **{"create-from-src": source})["group"]["id"]
        cloud.settle("group", group)

        for clone in cloud.call("GET", f"volumes/detail?group_id={group}")["volumes"]:
            origin = clone["source_volid"]
            if not origin:
                origin = cloud.call("GET", f"snapshots/{clone['snapshot_id']}")["snapshot"][
                    "volume_id"
                ]
            cluster.verify(name(clone["id"]), patterns.pop(origin))
        self.assertEqual(patterns, {})

        cloud.call("POST", f"groups/{group}/action", delete={"delete-volumes": True})
        cloud.settle("group", group, "gone")


class Existing(TestCase):
    def manage(self, kind: str, source: str, ending: str = "available", **fields: object) -> str:
        fields["ref"] = {"source-name": source}
        made: str = cloud.call("POST", f"manageable_{kind}s", **{kind: fields})[kind]["id"]
        cloud.settle(kind, made, ending)
        return made

    def listed(self, kind: str, source: str) -> tuple[bool, str | None]:
        found = cloud.call("GET", f"manageable_{kind}s/detail?host={HOST}")[f"manageable-{kind}s"]
        [entry] = (it for it in found if it["reference"]["source-name"] == source)
        return entry["safe_to_manage"], entry["cinder_id"]

    def test_manage_and_unmanage(self) -> None:
        cluster.spline("volume", "create", "cinder/old", "1500M")
        cluster.write("cinder/old", 7)
        cluster.spline("snapshot", "create", "cinder/old@monday")
        cluster.write("cinder/old", 8)
        self.assertEqual(self.listed("volume", "cinder/old"), (True, None))

        volume = self.manage("volume", "cinder/old", host=f"{HOST}#default")
        self.assertEqual(info(volume)["size_bytes"], 2 * GIB)
        self.assertEqual(self.listed("volume", name(volume)), (False, volume))

        snapshot = self.manage("snapshot", "monday", volume_id=volume)
        self.assertEqual(self.listed("snapshot", "monday"), (False, snapshot))
        cluster.verify(name(cloud.create("volume", snapshot_id=snapshot)), 7)

        cloud.call("POST", f"snapshots/{snapshot}/action", **{"os-unmanage": {}})
        cloud.settle("snapshot", snapshot, "gone")
        cloud.act(volume, "os-unmanage", "gone")
        self.assertEqual(self.listed("snapshot", "monday"), (True, None))
        self.assertEqual(self.listed("volume", name(volume)), (True, None))
        cluster.verify(name(volume), 8)

    def test_a_refusal_leaves_the_volume_alone(self) -> None:
        cluster.spline("volume", "create", "foreign", "1G")
        cluster.spline("volume", "create", "cinder/elsewhere", "1G", "--pool", "fast")
        cluster.spline("fs", "create", "cinder/shared", "1G")
        managed = name(cloud.create("volume", size=1, volume_type=volume_type()))

        for source in ("foreign", "cinder/elsewhere", "cinder/shared", managed, "cinder/missing"):
            cloud.delete("volume", self.manage("volume", source, "error", host=f"{HOST}#default"))
            self.assertEqual(cluster.succeeds("volume", "info", source), "missing" not in source)

    def test_a_manage_that_broke_off_deletes_nothing(self) -> None:
        record = self.manage("volume", "cinder/missing", "error", host=f"{HOST}#default")
        labels = (f"--label={key}={value}" for key, value in MANAGED.items())
        cluster.spline("volume", "create", name(record), "1G", *labels)

        cloud.delete("volume", record)
        self.assertEqual(self.listed("volume", name(record)), (True, None))


class Images(TestCase):
    def test_volumes_of_an_image_share_one_snapshot(self) -> None:
        action = "os-volume_upload_image"
        image = cloud.act(written(5), action, image_name="debian")[action]["image_id"]
        stored = cloud.images.get_location(None, image)[0].removeprefix("cinder://")

        clones = [
            cloud.create("volume", size=2, imageRef=image, volume_type=volume_type(spline_pool=it))
            for it in ("default", "default", "fast")
        ]
        self.assertEqual([it["children"] for it in snapshots(stored, "--all")], [3])

        cloud.delete("volume", stored)
        for clone in clones:
            cluster.verify(name(clone), 5)


class Attachments(TestCase):
    def test_only_a_writer_renews_the_snapshot_of_an_image(self) -> None:
        volume = written(1)
        cloud.act(volume, "os-update_readonly_flag", readonly=True)
        old = cloud.create("volume", source_volid=volume)
        detach(attach(volume, connector("glance")))
        self.assertEqual(len(snapshots(volume)), 1)

        cloud.act(volume, "os-update_readonly_flag", readonly=False)
        detach(attach(volume, connector("a")))
        cluster.write(name(volume), 2)
        cloud.act(volume, "os-update_readonly_flag", readonly=True)
        cluster.verify(name(cloud.create("volume", source_volid=volume)), 2)
        cluster.verify(name(old), 1)

    def test_a_host_stays_until_its_last_attachment_ends(self) -> None:
        volume = cloud.create("volume", size=1, volume_type=volume_type(multiattach=TRUE))
        first, second, other = (attach(volume, connector(host)) for host in "aab")

        detach(first)
        self.assertEqual(hosts(volume), ["a", "b"])
        detach(second)
        self.assertEqual(hosts(volume), ["b"])
        detach(other)
        self.assertIsNone(export(volume))
        self.assertIsNone(info(volume)["session"])

    def test_two_attachments_that_end_at_once_leave_their_host_no_access(self) -> None:
        volume = cloud.create("volume", size=1, volume_type=volume_type(multiattach=TRUE))
        first, second, other = (attach(volume, connector(host)) for host in "aab")
        self.assertEqual([host["has_secret"] for host in export(volume)["hosts"]], [False, False])

        # The driver gets all these calls before Cinder deletes a record.
        with mock.patch("cinder.objects.Volume.finish_detach"):
            detach(first)
            detach(first)
            self.assertEqual(hosts(volume), ["a", "b"])
            detach(second)
            self.assertEqual(hosts(volume), ["b"])

        for attachment in (first, second, other):
            detach(attachment)
        self.assertIsNone(export(volume))

    def test_a_host_that_the_export_does_not_know_can_be_detached(self) -> None:
        volume = cloud.create("volume", size=1)
        attachment = attach(volume, connector("a"))
        cloud.act(volume, "os-terminate_connection", "in-use", connector=connector("b"))
        self.assertEqual(hosts(volume), ["a"])
        detach(attachment)

    def test_a_host_that_was_left_allowed_is_denied_at_the_next_attach(self) -> None:
        volume = cloud.create("volume", size=1)
        stale = ("--allow", connector("a")["nqn"], "--from", "127.0.0.0/8")
        cluster.spline("nvme", "export", name(volume), *stale)

        attachment = attach(volume, connector("b"))
        self.assertEqual(hosts(volume), ["b"])
        detach(attachment)

    def test_both_hosts_of_a_migration_get_one_namespace(self) -> None:
        volume = cloud.create("volume", size=1)
        source = attach(volume, connector("a"))
        destination = attach(volume, connector("b"), source["instance"])
        for key in ("target_nqn", "vol_uuid"):
            self.assertEqual(source["connection_info"][key], destination["connection_info"][key])

        detach(source)
        self.assertEqual(hosts(volume), ["b"])
        detach(destination)

    def test_a_forced_detach_ends_the_export(self) -> None:
        volume = cloud.create("volume", size=1)
        attachment = attach(volume, connector("a"))
        cloud.act(volume, "os-force_detach", attachment_id=attachment["id"])
        self.assertIsNone(export(volume))

    def test_a_host_without_an_nqn_is_refused(self) -> None:
        volume = cloud.create("volume", size=1)
        self.assertRaises(RefusedError, attach, volume, {"host": "a"})
        self.assertIsNone(export(volume))


class Guest(TestCase):
    def test_os_brick_attaches_extends_and_detaches(self) -> None:
        cleanup = ExitStack()
        self.addCleanup(cleanup.close)
        guest = ComputeHost(directory, cleanup)
        volume = written(1, volume_type=volume_type(multiattach=TRUE))

        properties = guest.call("properties")
        attachment = attach(volume, properties)
        target = attachment["connection_info"]
        device = guest.call("connect_volume", target)
        path = device["path"]
        self.assertEqual(guest.call("controllers"), ["live", "live"])
        self.assertEqual(guest.call("patterns", path, 0), [1])

        detach(attach(volume, properties))
        cloud.act(volume, "os-extend", "in-use", new_size=2)
        self.assertEqual(guest.call("extend_volume", target), 2 * GIB)
        guest.call("write", path, 2, GIB)
        snapshot = cloud.create("snapshot", volume_id=volume)

        [serving] = (it["address"] for it in export(volume)["portals"] if it["state"] == "serving")
        stop(cluster.portals[serving])
        self.assertEqual(guest.call("patterns", path, GIB), [2])
        guest.call("write", path, 3, GIB)
        cluster.portals[serving] = cluster.start_portal(serving)
        wait_until("it reconnects", lambda: guest.call("controllers") == ["live", "live"])

        guest.call("disconnect_volume", target, device)
        self.assertEqual(guest.call("controllers"), [])
        detach(attachment)
        self.assertIsNone(export(volume))
        cluster.verify(name(volume), 3, GIB)

        cloud.act(volume, "revert", snapshot_id=snapshot)
        attachment = attach(volume, properties)
        device = guest.call("connect_volume", attachment["connection_info"])
        self.assertEqual(guest.call("patterns", device["path"], GIB), [2])
        guest.call("disconnect_volume", attachment["connection_info"], device)
        detach(attachment)


class Setup(TestCase):
    def start(self, **changes: object) -> Any:
        """Another driver, whose settings differ from those of the back end."""
        section = uuid.uuid4().hex
        driver = SplineDriver(configuration=configuration.Configuration(OPTIONS, section))
        for key in {"api_urls", "token", "networks", *changes}:
            value = changes.get(key, cfg.CONF.spline[f"spline_{key}"])
            cfg.CONF.set_override(f"spline_{key}", value, section)
        driver.do_setup(None)
        driver.check_for_setup_error()
        return driver

    def test_it_has_the_interfaces_of_cinder(self) -> None:
        driver = self.start()
        self.assertTrue(issubclass(type(driver), volume_driver.VolumeDriverCore))

    def test_wrong_settings_are_named(self) -> None:
        for key, value, message in (
            ("token", "", "set spline_token"),
            ("token", "wrong", "token"),
            ("token", cluster.token("viewer", "--role", "viewer"), "role=viewer"),
            ("prefix", "other/", "for other/"),
            ("pools", ["slow"], "no such pool.*slow"),
            ("networks", ["storage"], "spline_networks.*storage"),
            ("api_urls", [cluster.api_url.removeprefix("http://")], "https://HOST:PORT"),
        ):
            with self.subTest(key), self.assertRaisesRegex(exception.CinderException, message):
                self.start(**{key: value})

    def test_tls_is_checked_and_the_next_server_takes_over(self) -> None:
        process, url, certificate = cluster.start_tls_api()
        self.start(api_urls=[url], ca_file=certificate)
        with (
            mock.patch("spline_cinder.transport.RETRY_SECONDS", 0),
            self.assertRaisesRegex(exception.CinderException, "CERTIFICATE_VERIFY_FAILED"),
        ):
            self.start(api_urls=[url])

        driver = self.start(api_urls=[url, cluster.api_url], ca_file=certificate, pools=["fast"])
        stop(process)
        self.assertEqual([it["pool_name"] for it in driver.get_volume_stats()["pools"]], ["fast"])
