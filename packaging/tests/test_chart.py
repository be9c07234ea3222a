"""The Helm chart. Podman runs its pods, with their rendered commands, variables, files, names and probes."""

from __future__ import annotations

import json
import shutil
import time
from pathlib import Path
from typing import Any

import pytest
import yaml  # type: ignore[import-untyped]
from engine import DIST, CommandError, Engine, eventually, package, run

BACKUP = "backup.enabled=true,backup.secretName=backup"
SITE = '[buckets.shop]\n[keys.shop]\nid = "shop"\nsecret_env = "SHOP_SECRET"\nwrite = ["shop/"]\n'


def render(values: str, *flags: str) -> dict[str, Any]:
    """Returns the objects by KIND/NAME."""
    # The lease of the other suites' servers, which a busy machine does not lose.
    values += ",config.control.lease_ttl_ms=5000"
    text = run("helm", "template", "star", package("*-chart.tgz"), "--namespace=test", "--set", values, *flags)
    return {f"{one['kind']}/{one['metadata']['name']}": one for one in yaml.safe_load_all(text)}


@pytest.mark.parametrize(
    "values",
    [
        "servers=3",
        "keys.enabled=false",
        "apply.file=[buckets.a],apply.secretNames={site}",
        "s3.enabled=true,s3.tlsSecretName=tls,podMonitor.enabled=true",
        f"{BACKUP},backup.url=https://host/bucket,backup.caConfigMap=ca",
    ],
)
def test_lint(values: str) -> None:
    run("helm", "lint", "--strict", package("*-chart.tgz"), "--set", values)


@pytest.mark.parametrize(
    ("values", "message"),
    [
        ("servers=65", "servers"),
        ("replicas=3", "replicas"),
        ("keys.secretName=", "secretName"),
        ("keys.enabled=false,s3.enabled=true", "s3.secretName"),
        ("s3.enabled=true", "s3.tlsSecretName"),
        ("config.journal.directory=/dev/shm", "the chart sets it"),
        ("backup.enabled=true,backup.claimName=disk", "backup.secretName"),
        (BACKUP, "either backup.url or backup.claimName"),
        (f"{BACKUP},backup.url=http://host/bucket,backup.claimName=disk", "either backup.url or backup.claimName"),
        (f"{BACKUP},backup.url=/tmp/repository", "url"),
        (f"{BACKUP},backup.url=s3://bucket", "backup.caConfigMap"),
        ("backup.prune.keep.hourly=1", "hourly"),
        ("apply.secretName=site", "secretName"),
    ],
)
def test_invalid_values_are_rejected(values: str, message: str) -> None:
    with pytest.raises(CommandError, match=f"(?s)Error: .*{message}"):
        render(values)


def test_servers_restart_only_when_their_pods_are_deleted_and_may_wait_for_each_other() -> None:
    spec = render("servers=3")["StatefulSet/star"]["spec"]
    assert (spec["updateStrategy"]["type"], spec["podManagementPolicy"]) == ("OnDelete", "Parallel")
    # The notes and the manual select the pods by these labels.
    labels = {"app.kubernetes.io/instance": "star", "app.kubernetes.io/component": "server"}
    assert labels.items() <= spec["template"]["metadata"]["labels"].items()
    (container,) = spec["template"]["spec"]["containers"]
    assert "startupProbe" not in container and container["livenessProbe"]["httpGet"]["path"] == "/livez"


def cron_jobs(values: str) -> dict[str, Any]:
    return {name.split("/")[1]: one["spec"] for name, one in render(values).items() if one["kind"] == "CronJob"}


def test_backup_jobs_are_optional_and_only_those_that_ask_the_cluster_have_the_key_folder() -> None:
    assert not cron_jobs("servers=3")
    without_prune = cron_jobs(f"{BACKUP},backup.url=http://host/bucket,backup.prune.enabled=false")
    assert set(without_prune) == {"star-init", "star-backup", "star-verify"}

    jobs = cron_jobs(f"{BACKUP},backup.claimName=disk,backup.prune.keep.daily=30")
    assert [name for name, job in jobs.items() if job.get("suspend")] == ["star-init"]
    commands = {}
    for name, job in jobs.items():
        assert job["concurrencyPolicy"] == "Forbid"
        assert job["jobTemplate"]["spec"]["activeDeadlineSeconds"] == 23 * 3600 * (7 if name == "star-verify" else 1)
        pod = job["jobTemplate"]["spec"]["template"]["spec"]
        containers = pod.get("initContainers", []) + pod["containers"]
        commands[name] = [" ".join(container["args"]) for container in containers]
        if job["jobTemplate"]["spec"]["backoffLimit"] > 0:
            [rule] = job["jobTemplate"]["spec"]["podFailurePolicy"]["rules"]
            assert (rule["action"], rule["onExitCodes"]["containerName"]) == ("FailJob", pod["containers"][0]["name"])
        for container in containers:
            mounts = {mount["name"] for mount in container["volumeMounts"]}
            assert {"tmp", "repository"} <= mounts <= {volume["name"] for volume in pod["volumes"]}
            assert ("keys" in mounts) == ("init" not in container["args"])
    assert commands == {
        "star-init": ["repo init"],
        "star-backup": ["backup", "repo verify --quick"],
        "star-prune": ["repo prune --keep-daily=30 --keep-last=0 --keep-monthly=6 --keep-weekly=4"],
        "star-verify": ["repo verify"],
    }


def test_the_apply_job_is_optional_gets_the_file_unchanged_and_prunes_only_if_asked(tmp_path: Path) -> None:
    for values in ["servers=3", "apply=null"]:
        assert "Job/star-apply" not in render(values)
    text = "\ufeff# {{ .Release.Name }}, é \\ '\r\n" + SITE
    (tmp_path / "site.toml").write_bytes(text.encode())
    for prunes in [False, True]:
        objects = render(
            f"apply.prune={prunes},apply.secretNames={{a,b}}", f"--set-file=apply.file={tmp_path}/site.toml"
        )
        assert objects["ConfigMap/star-apply"]["data"] == {"site.toml": text}
        job = objects["Job/star-apply"]
        assert {"post-install", "post-upgrade"} <= set(job["metadata"]["annotations"]["helm.sh/hook"].split(","))
        (container,) = job["spec"]["template"]["spec"]["containers"]
        assert ("--prune" in container["args"]) == prunes
        assert [source["secretRef"]["name"] for source in container["envFrom"]] == ["a", "b"]


class Pods:
    """Stands in for the kubelet. Each start of a pod gets a new IP address."""

    def __init__(self, podman: Engine, values: str) -> None:
        self.podman, self.objects, self.starts = podman, render(values), 0
        self.probes: dict[str, list[str]] = {}
        self.secret = podman.directory / "secret"
        run(DIST / "star", "keys", "init", "--set", f"cluster.keys_directory={self.secret}", cwd=podman.directory)
        podman("network", "create", "--internal", "--subnet=10.89.7.0/24", "pods")

    def start(self, name: str, zone: str = "", workload: str = "StatefulSet/star") -> str:
        """Starts or replaces a pod, and returns its address."""
        self.podman("rm", "--force", "--ignore", name)
        self.starts += 1
        address = f"10.89.7.{self.starts + 1}"
        spec = self.objects[workload]["spec"]
        pod = spec["template"]["spec"]
        (container,) = pod["containers"]
        flags = [*self.flags(name, pod, container), f"--ip={address}"]
        if "serviceName" in spec:
            assert self.objects[f"Service/{spec['serviceName']}"]["spec"]["publishNotReadyAddresses"]
            flags.append(f"--network-alias={name}.{spec['serviceName']}.test.svc.cluster.local")
        fields = {"metadata.name": name, "metadata.labels['topology.kubernetes.io/zone']": zone}
        arguments = container["args"]
        for variable in container["env"]:
            value = variable.get("value") or fields[variable["valueFrom"]["fieldRef"]["fieldPath"]]
            flags.append(f"--env={variable['name']}={value}")
            arguments = [argument.replace(f"$({variable['name']})", value) for argument in arguments]
        self.podman("run", "--detach", *flags, container["image"], *arguments)
        ports = {port["name"]: port["containerPort"] for port in container["ports"]}
        probes = [container[probe]["httpGet"] for probe in ("livenessProbe", "readinessProbe")]
        self.probes[name] = [f"http://{address}:{ports[probe['port']]}{probe['path']}" for probe in probes]
        eventually(lambda: self.podman.http(self.probes[name][0]))
        return address

    def run_job(self, workload: str, *variables: str) -> str:
        """Runs the pod of a Job or CronJob with the variables of its Secrets, and returns its output."""
        spec = self.objects[workload]["spec"]
        pod = (spec["jobTemplate"]["spec"] if "jobTemplate" in spec else spec)["template"]["spec"]
        outputs = []
        for container in pod.get("initContainers", []) + pod["containers"]:
            own = ["{name}={value}".format(**variable) for variable in container.get("env", [])]
            # All jobs have one name, so they share a claim's volume.
            flags = [*self.flags("job", pod, container), "--ip=10.89.7.200"]
            flags += [f"--env={variable}" for variable in [*variables, *own]]
            outputs.append(self.podman("run", "--rm", *flags, container["image"], *container["args"]))
        return "\n".join(outputs)

    def flags(self, name: str, pod: dict[str, Any], container: dict[str, Any]) -> list[str]:
        """Prepares a container's volumes, and returns the flags for them, its network and its user."""
        flags = [f"--name={name}", "--network=pods", "--no-hosts", "--cap-drop=all", "--read-only"]
        flags += ["--read-only-tmpfs=false", "--user={runAsUser}:{runAsGroup}".format(**pod["securityContext"])]
        return flags + [self.mount(name, pod, mount) for mount in container["volumeMounts"]]

    def mount(self, name: str, pod: dict[str, Any], mount: dict[str, Any]) -> str:
        """Prepares a volume, and returns the flag that mounts it."""
        volume = {volume["name"]: volume for volume in pod["volumes"]}.get(mount["name"], {})
        if volume.get("emptyDir", {}).get("medium") == "Memory":
            return f"--tmpfs={mount['mountPath']}:mode=1777,size={volume['emptyDir']['sizeLimit'].rstrip('i')}"
        path = self.podman.directory / name / mount["name"]
        if "emptyDir" in volume and path.exists():
            shutil.rmtree(path)
        group = pod["securityContext"]["fsGroup"]
        run("install", "--directory", "--mode=2775", "--group", group, path)
        if "configMap" in volume:
            for file, text in self.objects[f"ConfigMap/{volume['configMap']['name']}"]["data"].items():
                (path / file).write_text(text)
        for item in volume.get("secret", {}).get("items", []):
            shutil.copyfile(self.secret / item["key"], path / item["path"])
            (path / item["path"]).chmod(volume["secret"]["defaultMode"])
        return f"--volume={path}:{mount['mountPath']}:{'ro' if mount.get('readOnly') else 'rw'}"

    def wait_until_ready(self, name: str) -> None:
        eventually(lambda: self.podman.http(self.probes[name][1]))

    def star(self, command: str) -> str:
        return self.podman("exec", "star-0", "star", *command.split())

    def wait_until_well(self, servers: int) -> str:
        return eventually(lambda: self.star("status"), f"All is well: {servers} servers")


@pytest.mark.usefixtures("image")
def test_pods_survive_new_addresses_a_lost_volume_and_scaling(podman: Engine) -> None:
    pods = Pods(podman, "s3.enabled=true,s3.allowPlainHttp=true,s3.args={--bucket,models}")
    zones = {"star-0": "east", "star-1": "2", "star-2": ""}

    def rolling_update() -> None:
        for name in reversed(zones):
            pods.start(name, zones[name])
            pods.wait_until_ready(name)

    # The first pods start while the other names do not resolve.
    url = f"http://{pods.start('s3', workload='Deployment/star-s3')}:9000/models/greeting"
    for name, zone in zones.items():
        time.sleep(3)
        pods.start(name, zone)
    assert "keys: required" in pods.wait_until_well(3)
    assert "east" in pods.star("server list")
    pods.wait_until_ready("s3")
    key = pods.star("keys add app --write models/ --output -")
    eventually(lambda: podman.s3(url, "-XPUT", "--data", "hello", key_file=key))

    (podman.directory / "site.toml").write_text(SITE)
    pods.objects = render("apply.secretNames={site}", f"--set-file=apply.file={podman.directory}/site.toml")
    assert "+ key shop" in pods.run_job("Job/star-apply", "SHOP_SECRET=shop-secret")
    assert pods.run_job("Job/star-apply", "SHOP_SECRET=shop-secret") == "no difference"
    shop = json.dumps({"id": "shop", "secret": "shop-secret"})
    eventually(lambda: podman.s3(url.replace("/models/", "/shop/"), "-XPUT", "--data", "hello", key_file=shop))

    pods.objects = render(f"{BACKUP},backup.claimName=disk")
    for job, expected in [
        ("init", "created a backup repository"),
        ("backup", "has 2 objects"),
        ("prune", "kept 1 run"),
        ("verify", "no damage found"),
    ]:
        assert expected in pods.run_job(f"CronJob/star-{job}", "STAR_REPO_PASSPHRASE=test-passphrase")
    eventually(lambda: pods.star("status"), "in /backup/repository")

    for stop in ["stop", "kill"]:
        podman(stop, *zones)
        for name, zone in zones.items():
            pods.start(name, zone)
        pods.wait_until_well(3)

    podman("kill", "star-0")
    shutil.rmtree(podman.directory / "star-0")
    pods.start("star-0", "east")
    pods.wait_until_well(3)

    pods.objects = render("servers=4")
    pods.start("star-3")
    pods.wait_until_ready("star-3")
    rolling_update()
    pods.wait_until_well(4)

    pods.star("server drain star-3")
    pods.objects = render("servers=3")
    podman("stop", "star-3")
    rolling_update()
    pods.star("server remove star-3")
    pods.wait_until_well(3)
    assert eventually(lambda: podman.s3(url, key_file=key)) == "hello"
