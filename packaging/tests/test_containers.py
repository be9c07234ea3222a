"""The image and the Compose file, in Podman."""

from __future__ import annotations

import json
import os

import pytest
from engine import S3_KEY, Engine, eventually, package, run

S3 = "http://127.0.0.1:9000"
KEY = [f"{name}={value}" for name, value in S3_KEY.items()]


@pytest.mark.parametrize("flags", ["", "--read-only --read-only-tmpfs=false --cap-drop=all"])
def test_image_keeps_an_object_larger_than_its_shared_memory(podman: Engine, image: str, flags: str) -> None:
    def start() -> None:
        options = ["--shm-size=64m", *flags.split(), *(f"--env={variable}" for variable in KEY)]
        podman("run", "-d", "--name=star", "-p", "127.0.0.1:9000:9000", "-v", "star:/data", *options, image)
        eventually(lambda: podman.http(f"{S3}/readyz"))

    sent, received = podman.directory / "sent", podman.directory / "received"
    sent.write_bytes(os.urandom(100 << 20))
    start()
    assert podman("top", "star", "user,pid").split()[2:] == ["star", "1"]
    podman.s3(f"{S3}/star/large", "--upload-file", sent)
    assert podman("exec", "star", "star", "ls") == "star/large"
    podman("stop", "star")
    assert podman("wait", "star") == "0"
    podman("rm", "star")
    start()
    podman.s3(f"{S3}/star/large", "--output", received)
    run("cmp", sent, received)


@pytest.mark.usefixtures("image")
@pytest.mark.parametrize("has_keys", [False, True])
def test_compose(podman: Engine, has_keys: bool) -> None:
    site = podman.directory / "site.toml"

    def compose(command: str) -> str:
        variables = [f"DOCKER_HOST={podman.url}", f"STAR_SITE_FILE={site}"]
        variables += [] if has_keys else ["STAR_CLUSTER__OPEN=true", *KEY]
        return podman.host("env", *variables, "docker-compose", "--file", package("compose.yaml"), *command.split())

    def up() -> str:
        compose("up -d")
        eventually(lambda: podman.http(f"{S3}/readyz"))
        return eventually(lambda: compose("exec -T star-a star status"), "All is well: 3 servers")

    compose("config")
    if has_keys:
        compose("run --rm star-a keys init")
    assert ("keys: required" in up()) == has_keys
    key = compose("exec -T star-a star keys add app --admin --output -") if has_keys else ""
    for port in (9700, 9701, 9702):
        podman.http("--retry", 10, f"http://127.0.0.1:{port}/readyz")

    shop = '[keys.shop]\nid = "shop"\nsecret_env = "SHOP_SECRET"\nwrite = ["shop/"]\n'
    site.write_text("[buckets.shop]\n" + (shop if has_keys else ""))
    site.chmod(0o644)
    apply = "run --rm -T -e SHOP_SECRET=shop-secret apply"
    assert "would apply" in compose(f"{apply} --dry-run")
    assert "+ bucket shop" in compose(apply)
    assert compose(apply).endswith("no difference")
    shop_key = json.dumps({"id": "shop", "secret": "shop-secret"}) if has_keys else ""
    eventually(lambda: podman.s3(f"{S3}/shop/greeting", "-XPUT", "--data", "hello", key_file=shop_key))

    compose("kill star-a")
    eventually(lambda: podman.s3(f"{S3}/star/greeting", "-XPUT", "--data", "hello", key_file=key))
    compose("down")
    up()
    # The manual's full stop.
    compose("stop")
    up()
    assert eventually(lambda: podman.s3(f"{S3}/star/greeting", key_file=key)) == "hello"

    # New containers find empty directories in the place of their disks.
    compose("down")
    services = {f"star-{name}": {"volumes": [f"empty-{name}:/data"]} for name in "abc"}
    override = podman.directory / "without-disks.json"
    override.write_text(json.dumps({"services": services, "volumes": {f"empty-{name}": {} for name in "abc"}}))
    compose(f"--file {override} up -d")
    eventually(lambda: compose("logs"), "was on another file system")
    compose("down")
    up()
    assert eventually(lambda: podman.s3(f"{S3}/star/greeting", key_file=key)) == "hello"
