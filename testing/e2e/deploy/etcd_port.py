#!/usr/bin/env python3
"""Writes and reads a key through the JSON gateway of the etcd port whose address is the argument.

This is a script so that it can run in the network namespace of a deployment's clients. Like `flotilla`, it takes its
identity from FLOTILLA_CERTS_DIR and FLOTILLA_USER.
"""

import base64
import json
import os
import ssl
import sys
import urllib.error
import urllib.request
import uuid

KEY = base64.b64encode(b"deployment-check").decode()


def post(address, certs, user, path, request, timeout=30):
    """Returns the open response to a request."""
    context = ssl.create_default_context(cafile=f"{certs}/ca.crt")
    context.load_cert_chain(f"{certs}/client.{user}.crt", f"{certs}/client.{user}.key")
    opener = urllib.request.build_opener(urllib.request.ProxyHandler({}), urllib.request.HTTPSHandler(context=context))
    return opener.open(f"https://{address}/v3/{path}", json.dumps(request).encode(), timeout)


def put_and_get(address, certs, user):
    """Returns what went wrong, or None."""
    value = base64.b64encode(uuid.uuid4().bytes).decode()
    try:
        post(address, certs, user, "kv/put", {"key": KEY, "value": value}).close()
        with post(address, certs, user, "kv/range", {"key": KEY}) as response:
            values = [row.get("value") for row in json.load(response).get("kvs", [])]
    except urllib.error.HTTPError as error:
        return f"the etcd port at {address} responded with {error.code}: {error.read().decode()}"
    return None if values == [value] else f"the etcd port at {address} returned {values} instead of {value}"


if __name__ == "__main__":
    sys.exit(put_and_get(sys.argv[1], os.environ["FLOTILLA_CERTS_DIR"], os.environ.get("FLOTILLA_USER", "root")))
