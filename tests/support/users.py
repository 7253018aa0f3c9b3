"""Enables etcd's users on a running cluster, through the JSON gateway."""

import json
from urllib.request import urlopen


def enable_users(url):
    for path, body in {
        "user/add": {"name": "root", "password": "secret"},
        "role/add": {"name": "root"},
        "user/grant": {"user": "root", "role": "root"},
        "enable": {},
    }.items():
        urlopen(f"{url}/v3/auth/{path}", json.dumps(body).encode(), timeout=60).close()
