"""Runs the commands of the getting-started guide, and checks their output.

The guide uses the default ports, on which PostgreSQL or another Flotilla may be listening. Each of its addresses is
therefore replaced with a reserved one in the commands, and put back in their output.
"""

import collections
import re
import sys

import transcript
from cluster import reserve_address

ADDRESS = re.compile(r"127\.0\.0\.\d:\d+")
DEFAULT_ADDRESSES = {
    "FLOTILLA_LISTEN": "127.0.0.1:26257",
    "FLOTILLA_PEER_LISTEN": "127.0.0.1:26258",
    "FLOTILLA_HTTP": "127.0.0.1:26280",
    "FLOTILLA_HOST": "127.0.0.1:26257",
    "FLOTILLA_SQL_HOST": "127.0.0.1:5432",
}
TIMESTAMP = re.compile(r"\d{10}\.\d{9},\d+")


class GettingStarted(transcript.Guide):
    path = "docs/guides/getting-started.md"
    server, server_ready = "flotilla start-single-node", "The data is kept.\n"

    def __init__(self, stores):
        self.stores, self.reserved = stores, collections.defaultdict(reserve_address)
        super().__init__(stores, {name: self.reserved[address] for name, address in DEFAULT_ADDRESSES.items()})

    def start_server(self):
        # As a variable, this address would also apply to the nodes that the guide starts without a SQL port.
        return super().start_server("--sql-listen", self.reserved["127.0.0.1:5432"])

    def run_in_shell(self, command):
        return super().run_in_shell(ADDRESS.sub(lambda address: self.reserved[address[0]], command))

    def run(self, prompt, command):
        output = super().run(prompt, command).replace(self.stores, "/home/ann/flotilla")
        documented = {reserved: address for address, reserved in self.reserved.items()}
        return ADDRESS.sub(lambda address: documented.get(address[0], address[0]), output)

    def stable_part(self, output):
        return TIMESTAMP.sub("TIMESTAMP", output).split()


if __name__ == "__main__":
    sys.exit(transcript.main(GettingStarted, __doc__))
