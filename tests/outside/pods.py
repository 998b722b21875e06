#!/usr/bin/env python3
"""Prints a `docker run` line for each pod of a StatefulSet, as the kubelet would start it.

    pods.py MANIFEST DIR IMAGE

The arguments, environment, mounts, user and root file system come from the manifest. Secrets and
ConfigMaps are written under DIR with their declared permissions.
"""

import base64
import os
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


def main():
    manifest, directory, image = sys.argv[1:]
    with open(manifest, encoding="utf-8") as file:
        found = {(one["kind"], one["metadata"]["name"]): one for one in yaml.safe_load_all(file)}
    (_, stateful), = [(k, v) for k, v in found.items() if k[0] == "StatefulSet"]
    name, spec = stateful["metadata"]["name"], stateful["spec"]
    pod = spec["template"]["spec"]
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

    for number in range(spec["replicas"]):
        host, address = f"{name}-{number}", f"10.213.0.{10 + number}"
        fields = {"metadata.name": host, "status.podIP": address}
        known, words = {}, ["run", "--detach", "--name", host, "--hostname", host]
        service = spec["serviceName"]
        words += ["--network", "kvs-pods", "--ip", address]
        words += ["--network-alias", service, "--network-alias", f"{host}.{service}"]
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
        print(*words, image, *container["args"])


if __name__ == "__main__":
    main()
