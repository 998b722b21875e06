#!/usr/bin/env python3
"""Prints a `docker run` line for each pod of the manifest, as the kubelet would start it.

    pods.py MANIFEST DIR IMAGE

The arguments, environment, mounts, user and root file system come from the manifest. Secrets and
ConfigMaps are written under DIR with their declared permissions.
"""

import base64
import os
import shlex
import sys

import yaml

USER = 65532


def written(directory, files, mode):
    """Writes files owned by root and the pod's group."""
    os.makedirs(directory, exist_ok=True)
    for name, content in files.items():
        path = os.path.join(directory, name)
        with open(path, "wb") as file:
            file.write(content)
        os.chmod(path, mode)
        os.chown(path, 0, USER)
    return directory


def run_line(found, directory, image, pod, host, address, aliases):
    """Returns the arguments of `docker` that start one pod."""
    container, = pod["containers"]
    volumes = {}
    for volume in pod["volumes"]:
        at = os.path.join(directory, volume["name"])
        if "secret" in volume:
            secret = found["Secret", volume["secret"]["secretName"]]["data"]
            files = {name: base64.b64decode(data) for name, data in secret.items()}
            volumes[volume["name"]] = written(at, files, volume["secret"].get("defaultMode", 0o644))
        else:
            texts = found["ConfigMap", volume["configMap"]["name"]]["data"]
            files = {name: text.encode() for name, text in texts.items()}
            volumes[volume["name"]] = written(at, files, 0o644)

    fields = {"metadata.name": host, "status.podIP": address}
    known, words = {}, ["run", "--detach", "--name", host, "--hostname", host]
    words += ["--network", "kvs-pods", "--ip", address]
    words += [f"--network-alias={alias}" for alias in aliases]
    as_user = pod["securityContext"]
    words += ["--user", f"{as_user['runAsUser']}:{as_user['runAsGroup']}", "--cap-drop", "ALL"]
    if container["securityContext"]["readOnlyRootFilesystem"]:
        words += ["--read-only"]
    for variable in container["env"]:
        value = variable.get("value")
        if value is None:
            value = fields[variable["valueFrom"]["fieldRef"]["fieldPath"]]
        for before, text in known.items():
            value = value.replace(f"$({before})", text)
        known[variable["name"]] = value
        words += ["--env", f"{variable['name']}={value}"]
    for mount in container["volumeMounts"]:
        source = volumes.get(mount["name"])
        if source is None:
            words += ["--volume", f"{host}-{mount['name']}:{mount['mountPath']}"]
            continue
        source = os.path.join(source, mount.get("subPath", ""))
        words += ["--volume", f"{source}:{mount['mountPath']}:ro"]
    if "command" not in container:
        return [*words, image, *container["args"]]
    program, *arguments = (word.replace("$$", "$") for word in container["command"])
    return [*words, "--entrypoint", program, image, *arguments]


def main():
    manifest, directory, image = sys.argv[1:]
    with open(manifest, encoding="utf-8") as file:
        found = {(one["kind"], one["metadata"]["name"]): one for one in yaml.safe_load_all(file)}
    nodes, job = found["StatefulSet", "kvs"]["spec"], found["Job", "kvs-quorum"]["spec"]
    service = nodes["serviceName"]
    hosts = [f"kvs-{number}" for number in range(nodes["replicas"])]
    pods = [(nodes, host, [service, f"{host}.{service}"]) for host in hosts]
    for number, (spec, host, aliases) in enumerate([*pods, (job, "kvs-quorum", [])]):
        pod, address = spec["template"]["spec"], f"10.213.0.{10 + number}"
        print("$docker", shlex.join(run_line(found, directory, image, pod, host, address, aliases)))


if __name__ == "__main__":
    main()
