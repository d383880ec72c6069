"""Another client's view: docker-py against the node at DOCKER_HOST.

Says what it checks when something is not as it should be, and ends with 1.
Run by python.rs; `sys.argv[1]` is the node's hostname.
"""

import io
import sys
import tarfile
import time

import docker
from docker.types import (
    ConfigReference, EndpointSpec, Healthcheck, IPAMConfig, IPAMPool, Mount,
    Resources, RestartPolicy, RollbackConfig, SecretReference, ServiceMode,
    UpdateConfig,
)

IMAGE = "busybox:latest"
SECOND = 1_000_000_000
# The first is for Windows.
PRIVILEGES = {
    "CredentialSpec": {"File": "spec.json"},
    "SELinuxContext": {"Disable": True},
    "Seccomp": {"Mode": "unconfined"},
    "AppArmor": {"Mode": "disabled"},
    "NoNewPrivileges": True,
}

client = docker.from_env(timeout=60)
low = client.api


def until(what, probe):
    """At most a minute, as the machine may be busy."""
    for _ in range(600):
        found = probe()
        if found:
            return found
        time.sleep(0.1)
    sys.exit(f"waited in vain: {what}")


def refused(status, words, call, *arguments, **named):
    try:
        call(*arguments, **named)
    except docker.errors.APIError as error:
        assert error.status_code == status, (error.status_code, str(error))
        assert words in error.explanation, error.explanation
    else:
        sys.exit(f"should be refused: {words}")


def with_current_version(model, update):
    """The leader also writes new versions, such as for each step of a rollout."""
    def attempt():
        model.reload()
        try:
            return [update()]
        except docker.errors.APIError as error:
            if "update out of sequence" not in error.explanation:
                raise
            return None
    [result] = until("the update has the current version", attempt)
    return result


def the_swarm():
    refused(503, "This node is not a swarm manager", client.services.list)
    refused(400, "minimum certificate expiry time", client.swarm.init,
            node_cert_expiry=60 * SECOND)
    node_id = client.swarm.init(
        advertise_addr="eth0", task_history_retention_limit=3,
        snapshot_interval=5000, keep_old_snapshots=2, heartbeat_tick=2,
        election_tick=20, dispatcher_heartbeat_period=6 * SECOND,
        node_cert_expiry=7000 * 3600 * SECOND, labels={"place": "shelf"},
        default_addr_pool=["10.20.0.0/16"], subnet_size=26,
    )
    swarm = client.swarm
    swarm.reload()
    spec = swarm.attrs["Spec"]
    assert spec["Orchestration"] == {"TaskHistoryRetentionLimit": 3}, spec
    assert spec["Raft"]["SnapshotInterval"] == 5000, spec
    assert spec["Dispatcher"] == {"HeartbeatPeriod": 6 * SECOND}, spec
    assert spec["CAConfig"]["NodeCertExpiry"] == 7000 * 3600 * SECOND, spec
    assert spec["Labels"]["place"] == "shelf", spec
    assert swarm.attrs["DefaultAddrPool"] == ["10.20.0.0/16"], swarm.attrs
    assert swarm.attrs["SubnetSize"] == 26, swarm.attrs
    before = swarm.attrs["JoinTokens"]
    assert swarm.update(rotate_worker_token=True, labels={"place": "attic"})
    swarm.reload()
    # Only skep has a label of its own, which an update keeps.
    assert swarm.attrs["Spec"]["Labels"] == {**spec["Labels"], "place": "attic"}
    assert swarm.attrs["JoinTokens"]["Worker"] != before["Worker"]
    assert swarm.attrs["JoinTokens"]["Manager"] == before["Manager"]
    refused(503, "already part of a swarm", client.swarm.init)
    return node_id


def its_node(node_id, hostname):
    [node] = client.nodes.list(filters={"role": "manager", "name": hostname})
    assert node.id == node_id and node.attrs["ManagerStatus"]["Leader"]
    version, spec = node.version, dict(node.attrs["Spec"], Labels={"disk": "ssd"})
    assert with_current_version(node, lambda: node.update(spec))
    node.reload()
    assert node.version > version and node.attrs["Spec"]["Labels"] == {"disk": "ssd"}
    # Somebody who has not read the change may not undo it.
    refused(500, "update out of sequence", low.update_node, node_id, version, spec)
    refused(404, "not found", client.nodes.get, "nope")
    assert client.nodes.list(filters={"role": "worker"}) == []


def wanted():
    return {
        "name": "all", "hostname": "h", "command": ["sleep", "1000"],
        "args": ["1"], "env": ["A=1", "B=2"], "user": "0:0", "workdir": "/tmp",
        "labels": {"tier": "front"}, "container_labels": {"c": "d"},
        "constraints": ["node.role==manager"], "preferences": [("spread", "node.labels.disk")],
        "mounts": [Mount("/z", None, type="tmpfs", tmpfs_size=1 << 20),
                   Mount("/v", "kept", type="volume", labels={"l": "v"})],
        "resources": Resources(cpu_limit=SECOND // 2, mem_limit=64 << 20,
                               mem_reservation=32 << 20),
        "restart_policy": RestartPolicy(condition="on-failure", delay=2 * SECOND,
                                        max_attempts=4, window=60 * SECOND),
        "update_config": UpdateConfig(parallelism=2, delay=SECOND, monitor=2 * SECOND,
                                      failure_action="continue", max_failure_ratio=0.25,
                                      order="start-first"),
        "rollback_config": RollbackConfig(parallelism=3, order="stop-first"),
        "endpoint_spec": EndpointSpec(ports={8080: (80, "tcp", "host")}),
        "healthcheck": Healthcheck(test=["CMD", "true"], interval=SECOND, timeout=SECOND,
                                   retries=2, start_period=SECOND),
        "hosts": {"a": "1.2.3.4"}, "dns_config": {"Nameservers": ["1.1.1.1"]},
        "stop_grace_period": SECOND, "init": False, "tty": False, "open_stdin": False,
        "read_only": False, "cap_add": ["CAP_NET_ADMIN"], "cap_drop": ["CAP_MKNOD"],
        "privileges": PRIVILEGES,
        "log_driver": "json-file", "log_driver_options": {"max-size": "1m"},
        "mode": ServiceMode("replicated", 2),
    }


def every_field_comes_back():
    fields = wanted()
    fields.pop("args")
    service = client.services.create(IMAGE, **fields)
    spec = low.inspect_service(service.id, insert_defaults=False)["Spec"]
    task = spec["TaskTemplate"]
    container = task["ContainerSpec"]
    for name, value in {
        "Hostname": "h", "Command": ["sleep", "1000"], "Env": ["A=1", "B=2"],
        "User": "0:0", "Dir": "/tmp", "Labels": {"c": "d"}, "Hosts": ["1.2.3.4 a"],
        "DNSConfig": {"Nameservers": ["1.1.1.1"]}, "StopGracePeriod": SECOND,
        "Init": False, "CapabilityAdd": ["CAP_NET_ADMIN"], "CapabilityDrop": ["CAP_MKNOD"],
        "Privileges": PRIVILEGES,
        "Healthcheck": {"Test": ["CMD", "true"], "Interval": SECOND, "Timeout": SECOND,
                        "Retries": 2, "StartPeriod": SECOND},
        "Mounts": [{"Type": "tmpfs", "Target": "/z", "TmpfsOptions": {"SizeBytes": 1 << 20}},
                   {"Type": "volume", "Source": "kept", "Target": "/v",
                    "VolumeOptions": {"Labels": {"l": "v"}}}],
    }.items():
        assert container.get(name) == value, (name, container.get(name), value)
    for name, value in {
        "Resources": {"Limits": {"NanoCPUs": SECOND // 2, "MemoryBytes": 64 << 20},
                      "Reservations": {"MemoryBytes": 32 << 20}},
        "RestartPolicy": {"Condition": "on-failure", "Delay": 2 * SECOND,
                          "MaxAttempts": 4, "Window": 60 * SECOND},
        "LogDriver": {"Name": "json-file", "Options": {"max-size": "1m"}},
    }.items():
        assert task.get(name) == value, (name, task.get(name), value)
    assert task["Placement"]["Constraints"] == ["node.role==manager"], task
    assert task["Placement"]["Preferences"] == [
        {"Spread": {"SpreadDescriptor": "node.labels.disk"}}], task
    assert spec["UpdateConfig"] == {
        "Parallelism": 2, "Delay": SECOND, "FailureAction": "continue",
        "Monitor": 2 * SECOND, "MaxFailureRatio": 0.25, "Order": "start-first"}, spec
    assert spec["RollbackConfig"]["Parallelism"] == 3, spec
    assert spec["Labels"] == {"tier": "front"} and spec["Mode"] == {"Replicated": {"Replicas": 2}}
    assert spec["EndpointSpec"]["Ports"] == [
        {"Protocol": "tcp", "TargetPort": 80, "PublishedPort": 8080, "PublishMode": "host"}], spec
    service.remove()


def defaults_are_inserted_when_asked_for():
    service = client.services.create(IMAGE, command=["sleep", "1000"], name="plain")
    bare = low.inspect_service(service.id, insert_defaults=False)["Spec"]
    assert "UpdateConfig" not in bare and "RestartPolicy" not in bare["TaskTemplate"], bare
    full = low.inspect_service(service.id, insert_defaults=True)["Spec"]
    assert full["UpdateConfig"] == full["RollbackConfig"] == {
        "Parallelism": 1, "FailureAction": "pause", "Monitor": 5 * SECOND,
        "MaxFailureRatio": 0, "Order": "stop-first"}, full
    assert full["TaskTemplate"]["RestartPolicy"] == {
        "Condition": "any", "Delay": 5 * SECOND, "MaxAttempts": 0}, full
    assert full["TaskTemplate"]["ContainerSpec"]["StopGracePeriod"] == 10 * SECOND, full
    service.remove()


def running(service):
    return [t for t in service.tasks(filters={"desired-state": "running"})
            if t["Status"]["State"] == "running"]


def a_service_lives():
    service = client.services.create(
        IMAGE, name="live", command=["sh", "-c", "echo said; exec sleep 1000"],
        labels={"tier": "back"}, stop_signal="KILL", mode=ServiceMode("replicated", 2))
    until("two tasks run", lambda: len(running(service)) == 2)
    task = running(service)[0]
    assert task["ServiceID"] == service.id and task["Slot"] in (1, 2), task
    assert len(task["Status"]["ContainerStatus"]["ContainerID"]) == 64, task
    assert [t["ID"] for t in low.tasks(filters={"id": task["ID"]})] == [task["ID"]]
    assert {t["ID"] for t in low.tasks(filters={"label": "tier=back"})} == {
        t["ID"] for t in service.tasks()}
    assert low.tasks(filters={"node": "nope"}) == []
    refused(400, "desired-state", low.tasks, filters={"desired-state": "nope"})
    refused(400, "nope", low.tasks, filters={"nope": "1"})
    assert [s.name for s in client.services.list(filters={"label": "tier=back"})] == ["live"]
    said = until("both tasks' words are in the log", lambda: (
        lambda text: text.count(b"said") == 2 and text)(b"".join(service.logs(stdout=True))))
    assert said.split() == [b"said", b"said"], said
    # A stale version is refused, a fresh one rolls, and can be rolled back.
    stale = service.version
    with_current_version(service, lambda: service.update(env=["A=1"], fetch_current_spec=True))
    service.reload()
    assert service.attrs["PreviousSpec"]["TaskTemplate"]["ContainerSpec"].get("Env") is None
    refused(500, "update out of sequence", low.update_service, service.id, stale,
            task_template=service.attrs["Spec"]["TaskTemplate"], name="live")
    assert with_current_version(service, lambda: service.scale(1))
    until("one task runs", lambda: len(running(service)) == 1)
    assert with_current_version(service, service.force_update)
    service.reload()
    assert service.attrs["Spec"]["TaskTemplate"]["ForceUpdate"] == 1, service.attrs
    refused(409, "name conflicts", client.services.create, IMAGE, name="live")
    refused(400, "DNS name", client.services.create, IMAGE, name="no good")
    service.remove()
    refused(404, "not found", client.services.get, "live")


def it_can_go_back_and_jobs_end():
    service = client.services.create(IMAGE, name="back", command=["sleep", "1000"],
                                     env=["V=1"], stop_signal="KILL")
    until("it runs", lambda: len(running(service)) == 1)
    with_current_version(service, lambda: service.update(env=["V=2"], fetch_current_spec=True))
    service.reload()
    spec = service.attrs["Spec"]
    assert spec["TaskTemplate"]["ContainerSpec"]["Env"] == ["V=2"], spec
    # docker-py has no word for it, but for the request itself.
    url = low._url("/services/{0}/update", service.id)

    def roll_back():
        answer = low._post_json(url, data=spec, params={
            "version": service.version, "rollback": "previous"})
        low._raise_for_status(answer)
        assert answer.status_code == 200, answer.text

    with_current_version(service, roll_back)
    service.reload()
    assert service.attrs["Spec"]["TaskTemplate"]["ContainerSpec"]["Env"] == ["V=1"]
    service.remove()

    job = client.services.create(
        IMAGE, name="job", command=["true"], restart_policy=RestartPolicy(condition="none"),
        mode=ServiceMode("replicated-job", replicas=3, concurrency=2))
    assert job.attrs["Spec"]["Mode"] == {
        "ReplicatedJob": {"MaxConcurrent": 2, "TotalCompletions": 3}}, job.attrs
    until("three tasks complete", lambda: 3 == len(
        [t for t in job.tasks() if t["Status"]["State"] == "complete"]))
    job.remove()


def what_services_share():
    for kind, field in ((client.secrets, "Secrets"), (client.configs, "Configs")):
        one = kind.create(name="shared", data=b"content", labels={"k": "v"})
        one.reload()
        assert one.name == "shared" and one.attrs["Spec"]["Labels"] == {"k": "v"}, one.attrs
        # A config can be read again, a secret never.
        told = one.attrs["Spec"].get("Data")
        assert (told == "Y29udGVudA==") == (field == "Configs"), one.attrs
        assert [o.id for o in kind.list(filters={"name": "shared"})] == [one.id]
        refused(409, "already exists", kind.create, name="shared", data=b"other")
        of = (SecretReference if field == "Secrets" else ConfigReference)(
            one.id, "shared", filename="/run/it", uid="5", gid="6", mode=0o400)
        user = client.services.create(IMAGE, name="user", command=["sleep", "1000"],
                                      stop_signal="KILL", **{field.lower(): [of]})
        [given] = user.attrs["Spec"]["TaskTemplate"]["ContainerSpec"][field]
        assert given["File"] == {"Name": "/run/it", "UID": "5", "GID": "6", "Mode": 0o400}, given
        refused(400, "is in use by the following service: user", one.remove)
        user.remove()
        assert one.remove()
        refused(404, "not found", kind.get, "shared")


def networks_and_volumes():
    pool = IPAMPool(subnet="10.30.0.0/24", iprange="10.30.0.128/25", gateway="10.30.0.1",
                    aux_addresses={"printer": "10.30.0.9"})
    net = client.networks.create("front", driver="overlay", attachable=True, internal=True,
                                 ipam=IPAMConfig(pool_configs=[pool]), labels={"k": "v"},
                                 options={"com.docker.network.driver.mtu": "1300"})
    net.reload()
    about = net.attrs
    assert about["IPAM"]["Config"] == [{
        "Subnet": "10.30.0.0/24", "IPRange": "10.30.0.128/25", "Gateway": "10.30.0.1",
        "AuxiliaryAddresses": {"printer": "10.30.0.9"}}], about
    assert about["Scope"] == "swarm" and about["Attachable"] and about["Internal"], about
    assert about["Labels"] == {"k": "v"}, about
    assert about["Options"]["com.docker.network.driver.mtu"] == "1300", about
    one = client.containers.run(IMAGE, ["sleep", "1000"], detach=True, stop_signal="KILL")
    net.connect(one, aliases=["it"], ipv4_address="10.30.0.77")
    one.reload()
    there = one.attrs["NetworkSettings"]["Networks"]["front"]
    assert there["IPAddress"] == "10.30.0.77" and "it" in there["Aliases"], there
    refused(400, "is in use by", net.remove)
    net.disconnect(one)
    one.remove(force=True)
    until("its address is free", lambda: not client.networks.get(net.id).containers)
    net.remove()

    volume = client.volumes.create("memory", driver="local", labels={"k": "v"}, driver_opts={
        "type": "tmpfs", "device": "tmpfs", "o": "size=1m"})
    assert volume.attrs["Options"]["o"] == "size=1m" and volume.attrs["Labels"] == {"k": "v"}
    mounts = {"memory": {"bind": "/m", "mode": "rw"}}
    said = client.containers.run(IMAGE, ["grep", " /m ", "/proc/mounts"], volumes=mounts,
                                 remove=True)
    assert b"tmpfs" in said and b"size=1024k" in said, said
    # What has no name goes with its container.
    before = {v.name for v in client.volumes.list()}
    one = client.containers.create(IMAGE, volumes=["/nameless"])
    assert len(client.volumes.list()) == len(before) + 1
    one.remove(v=True)
    assert {v.name for v in client.volumes.list()} == before
    user = client.containers.create(IMAGE, volumes=mounts)
    refused(409, "volume is in use", volume.remove)
    user.remove()
    volume.remove()
    refused(404, "no such volume", client.volumes.get, "memory")


def it_is_locked():
    key = lambda: low.get_unlock_key()["UnlockKey"]
    assert client.swarm.update(autolock_managers=True)
    first = key()
    assert first.startswith("SWMKEY-1-"), first
    assert client.swarm.update(rotate_manager_unlock_key=True)
    assert key() != first
    refused(409, "not locked", low.unlock_swarm, first)
    assert client.swarm.update(autolock_managers=False)
    assert key() == ""


def containers_and_images():
    image = client.images.get(IMAGE)
    assert IMAGE in image.tags and image.attrs["Os"] == "linux"
    assert image.tag("other", "1") and "other:1" in client.images.get(IMAGE).tags
    client.images.remove("other:1")
    refused(404, "No such image", client.images.get, "nope")
    assert client.containers.run(IMAGE, ["echo", "hello"], remove=True) == b"hello\n"
    one = client.containers.run(
        IMAGE, ["sh", "-c", "cat; exec sleep 1000"], name="one", detach=True, labels={"k": "v"},
        environment={"A": "1"}, mem_limit="64m", ports={"80/tcp": ("127.0.0.1", 7001)},
        volumes={"data": {"bind": "/data", "mode": "ro"}}, stop_signal="KILL",
        restart_policy={"Name": "on-failure", "MaximumRetryCount": 3})
    host = one.attrs["HostConfig"]
    assert host["Memory"] == 64 << 20 and host["Binds"] == ["data:/data:ro"], host
    assert host["RestartPolicy"] == {"Name": "on-failure", "MaximumRetryCount": 3}, host
    assert one.name == "one" and one.labels["k"] == "v"
    assert [c.id for c in client.containers.list(filters={"label": "k=v"})] == [one.id]
    code, (out, err) = one.exec_run(["sh", "-c", "echo $A; echo oh >&2; exit 7"], demux=True)
    assert (code, out, err) == (7, b"1\n", b"oh\n"), (code, out, err)
    packed = io.BytesIO()
    with tarfile.open(fileobj=packed, mode="w") as tar:
        about = tarfile.TarInfo("sent")
        about.size = 5
        tar.addfile(about, io.BytesIO(b"bytes"))
    assert one.put_archive("/tmp", packed.getvalue())
    stream, stat = one.get_archive("/tmp/sent")
    assert stat["size"] == 5 and b"bytes" in b"".join(stream), stat
    made = one.commit("made", "1", message="why", changes='ENV B=2\nCMD ["cat", "/tmp/sent"]')
    assert made.tags == ["made:1"] and made.history()[0]["Comment"] == "why"
    assert made.attrs["Parent"] == one.image.id
    assert client.containers.run(made.id, remove=True) == b"bytes\n"
    client.images.remove("made:1")
    assert one.stats(stream=False)["memory_stats"]["limit"] == 64 << 20
    assert one.top()["Titles"][-1] == "CMD"
    one.pause()
    one.reload()
    assert one.status == "paused"
    one.unpause()
    one.rename("two")
    one.stop(timeout=5)
    assert one.wait()["StatusCode"] == 137
    refused(404, "No such container", client.containers.get, "one")
    one.remove(v=True)


def a_container_changes_its_only_network():
    """As docker-compose 1 does with each container, before it starts it."""
    net = client.networks.create("only")
    other = client.containers.run(IMAGE, ["sleep", "1000"], name="other", detach=True,
                                  network="only", stop_signal="KILL")
    one = client.containers.create(IMAGE, ["sleep", "1000"], name="one", network="only",
                                   ports={"80/tcp": 7002}, stop_signal="KILL")
    net.disconnect(one)
    refused(400, "it has no addresses", client.networks.get("host").connect, one)
    net.connect(one, aliases=["it"], links={"other": "linked"})
    for begin in (one.start, one.restart):
        begin()
        one.reload()
        there = one.attrs["NetworkSettings"]
        assert list(there["Networks"]) == ["only"], there
        assert there["Networks"]["only"]["IPAddress"], there
        assert there["Ports"]["80/tcp"][0]["HostPort"] == "7002", there
        code, said = one.exec_run(["ping", "-c", "1", "linked"])
        assert code == 0, said
    # And while it runs.
    net.disconnect(one)
    net.connect(one, aliases=["it"])
    one.restart()
    code, said = other.exec_run(["ping", "-c", "1", "it"])
    assert code == 0, said
    one.remove(force=True)
    other.remove(force=True)
    net.remove()


def main():
    hostname = sys.argv[1]
    assert client.ping() and client.version()["ApiVersion"] == "1.51"
    containers_and_images()
    a_container_changes_its_only_network()
    its_node(the_swarm(), hostname)
    every_field_comes_back()
    defaults_are_inserted_when_asked_for()
    a_service_lives()
    it_can_go_back_and_jobs_end()
    what_services_share()
    networks_and_volumes()
    it_is_locked()
    refused(503, "last manager", client.swarm.leave)
    assert client.swarm.leave(force=True)


main()
