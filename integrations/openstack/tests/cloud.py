"""Cinder's API, scheduler and volume service in this process, with SQLite and without Keystone."""

import sys
import uuid
from contextlib import ExitStack
from pathlib import Path
from typing import Any
from unittest import mock

import webob
from cinder import coordination, rpc, service
from cinder.db import migration
from oslo_config import cfg
from oslo_log import log
from paste import deploy

from .cluster import wait_until

PROJECT = "0123456789abcdef0123456789abcdef"
HOST = "controller@spline"
CONFIG = """
[DEFAULT]
transport_url = fake:/
auth_strategy = noauth
host = controller
my_ip = 127.0.0.1
state_path = {directory}
log_file = {directory}/cinder.log
enabled_backends = spline
allowed_direct_url_schemes = cinder
scheduler_driver_init_wait_time = 1
quota_volumes = -1
quota_snapshots = -1
[database]
connection = sqlite:///{directory}/cinder.sqlite
sqlite_synchronous = false
[oslo_concurrency]
lock_path = {directory}
[spline]
volume_driver = spline_cinder.driver.SplineDriver
spline_api_urls = {url}
spline_token = {token}
spline_networks = 127.0.0.0/8
image_upload_use_cinder_backend = true
max_over_subscription_ratio = 1000
"""


class RefusedError(Exception):
    """Cinder's API has answered with an error."""


class Images:
    """Stands in for Glance: it keeps records and locations, and can give no data."""

    def __init__(self) -> None:
        self._images: dict[str, dict[str, Any]] = {}

    def create(self, context: object, image: dict[str, Any]) -> dict[str, Any]:
        image |= {"id": str(uuid.uuid4()), "owner": PROJECT, "status": "queued", "size": 1 << 30}
        self._images[image["id"]] = image
        return image

    def show(self, context: object, image_id: str) -> dict[str, Any]:
        return self._images[image_id]

    def add_location(self, context: object, image_id: str, url: str, metadata: object) -> bool:
        self._images[image_id] |= {"status": "active", "url": url}
        return True

    def get_location(self, context: object, image_id: str) -> tuple[str, None]:
        return self._images[image_id]["url"], None


class Cloud:
    def __init__(self, directory: Path, url: str, token: str, cleanup: ExitStack) -> None:
        config = directory / "cinder.conf"
        config.write_text(CONFIG.format(directory=directory, url=url, token=token))
        cfg.CONF(["--config-file", str(config)], project="cinder")
        log.setup(cfg.CONF, "cinder")
        migration.db_sync()
        rpc.init(cfg.CONF)
        coordination.COORDINATOR.start()

        self.images = Images()
        cleanup.enter_context(
            mock.patch("cinder.image.glance.GlanceImageService", return_value=self.images)
        )
        cleanup.enter_context(mock.patch("cinder.compute.API"))

        service.Service.create(binary="cinder-scheduler").start()
        service.Service.create(
            host=HOST, service_name="spline", binary="cinder-volume", coordination=True
        ).start()
        self._api = deploy.loadapp(f"config:{sys.prefix}/etc/cinder/api-paste.ini", "osapi_volume")
        wait_until(
            "pools are known", lambda: self.call("GET", "scheduler-stats/get_pools")["pools"]
        )

    def call(self, method: str, path: str, **body: object) -> Any:
        response = self._send(method, path, body)
        if response.status_code >= 400:
            raise RefusedError(f"{method} {path}: {response.text}")
        return (
            response.json if response.content_type == "application/json" and response.body else None
        )

    def create(self, kind: str, ending: str = "available", **fields: object) -> str:
        """Makes a volume, snapshot, group or group_snapshot, waits for it, and returns its id."""
        made: str = self.call("POST", f"{kind}s", **{kind: fields})[kind]["id"]
        self.settle(kind, made, ending)
        return made

    def act(self, volume: str, action: str, ending: str = "available", **fields: object) -> Any:
        answer = self.call("POST", f"volumes/{volume}/action", **{action: fields})
        self.settle("volume", volume, ending)
        return answer

    def delete(self, kind: str, identifier: str) -> None:
        self.call("DELETE", f"{kind}s/{identifier}")
        self.settle(kind, identifier, "gone")

    def settle(self, kind: str, identifier: str, ending: str = "available") -> None:
        def has_ended() -> bool:
            response = self._send("GET", f"{kind}s/{identifier}", {})
            status: str = "gone" if response.status_code == 404 else response.json[kind]["status"]
            assert status == ending or not status.startswith("error"), f"{identifier} is {status}"
            return status == ending

        wait_until(f"{kind} {identifier} is {ending}", has_ended)

    def _send(self, method: str, path: str, body: dict[str, object]) -> Any:
        headers = {"X-Auth-Token": f"admin:{PROJECT}", "OpenStack-API-Version": "volume 3.70"}
        request = webob.Request.blank(f"/v3/{PROJECT}/{path}", method=method, headers=headers)
        if body:
            request.content_type, request.json = "application/json", body
        return request.get_response(self._api)
