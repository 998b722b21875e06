"""Safely updates a JSON value in kvs while other clients are updating it too.

With `queue=true` they take turns, instead of all retrying at once.
"""
import json, os, sys
from urllib.error import HTTPError
from urllib.request import Request, urlopen

URL = os.environ.get("KVS_URL", "http://127.0.0.1:8080")


def update(key, change):
    while True:
        try:
            with urlopen(f"{URL}/kv/{key}") as response:
                value, known = json.load(response), {"If-Match": response.headers["ETag"]}
        except HTTPError as error:
            if error.code != 404: raise
            value, known = None, {"If-None-Match": "*"}
        headers = {"Content-Type": "application/json", **known}
        body = json.dumps(change(value)).encode()
        try:
            return urlopen(Request(f"{URL}/kv/{key}?queue=true", body, headers, method="PUT")).close()
        except HTTPError as error:  # 412: another client wrote first
            if error.code != 412: raise


if __name__ == "__main__":  # python3 update.py app/hits 10
    for _ in range(int(sys.argv[2])):
        update(sys.argv[1], lambda hits: (hits or 0) + 1)
